// A page of the manual, which the broker serves so that advice can link to it.
import { h } from "../dom.js";
import { get } from "../live.js";
import { blocks } from "../markdown.js";

export default async function manual(page) {
  const parts = page.path.length > 1 ? page.path.slice(1) : ["index.md"];
  const article = h("article", { class: "manual" });
  page.node.append(page.errors, article);
  page.follow({}, 5);
  const text = await page.load(() =>
    get(`manual/${parts.map(encodeURIComponent).join("/")}`, null, (response) => response.text())
  );
  article.append(h("div", {}, blocks(text, parts.join("/"))));
  if (!article.isConnected) return; // the user navigated away during loading
  document.title = `${article.querySelector("h1")?.textContent ?? "Manual"} · FlyQ`;
  const section = page.query.get("section");
  [...article.querySelectorAll("[data-section]")].find((heading) => heading.dataset.section === section)
    ?.scrollIntoView();
}
