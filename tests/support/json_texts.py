"""Stored fields and how they are shown. The broker's search and the dashboard must agree on them."""

_UNCHANGED = (
    r'"\\u00fc \u0022 \u005C \" \n"',
    r'"\u0000\u001b\u007f\u009b\u202E\u2066\u061c\u2028\udb40\udc41"',
    r'"\ud83d \ude00\ud83d"',
    r"not JSON: \u00fc",
    r"[INFO] C:\users\u00e9x a\/b",
    r'[2024] "a\/b"',
    r'"C:\users\u00e9x"',
    r"{name} a\/b",
)
SHOWN = {
    r'{"M\u00fcller": 12345678901234567890.10}': '{"Müller": 12345678901234567890.10}',
    r'["\u00DC\u002B\/", "\uD83D\ude00"]': '["Ü+/", "😀"]',
    r'"\ud83d\udc69\u200d\ud83d\udcbb"': '"👩\u200d💻"',
    r'"\\\u00fc\u202e\u00fc\ud83d\u00fc\u00a0"': '"\\\\ü\\u202eü\\ud83dü\u00a0"',
    r'{"truncated \u00fc\u00': r'{"truncated ü\u00',
    **{text: text for text in _UNCHANGED},
}
