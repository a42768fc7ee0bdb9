// Apply the saved or system theme before the first paint.
(() => {
  let theme = null;
  try {
    theme = localStorage.getItem("flyq-theme");
  } catch { /* storage is switched off */ }
  if (theme === "light" || theme === "dark") document.documentElement.dataset.theme = theme;
})();
