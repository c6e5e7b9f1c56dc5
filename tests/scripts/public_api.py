"""Compares the library's public API with the snapshot in docs/interface.txt. Run it with `tests/task api [--update]`.

The API is extracted from rustdoc's output: declarations, methods and trait implementations, without their documentation. Any
difference fails the check, so that breaking changes are deliberate. docs/embedding.md describes the versioning policy.
"""

import difflib
import html
import re
import sys
from pathlib import Path

DOCUMENTATION = Path(sys.argv[1])
SNAPSHOT = Path("docs/interface.txt")

# Declarations, methods and implemented traits.
CODE = re.compile(r'<pre class="rust item-decl"><code>(.*?)</code></pre>|<h[34] class="code-header">(.*?)</h[34]>', re.S)
# Auto traits and blanket implementations come at the end of a page.
REST = re.compile(r'<h2 id="(?:synthetic-implementations|blanket-implementations|foreign-impls|implementors)"')
# "Show 14 fields", in long declarations.
BUTTON = re.compile(r"<summary.*?</summary>", re.S)
TAG = re.compile(r"<[^>]*>")


def lines(page):
    """The lines of code on the page of an item."""
    shown = REST.split(page)[0]
    for declaration, header in CODE.findall(shown):
        code = BUTTON.sub("", declaration or header).replace("</div>", "\n")
        text = html.unescape(TAG.sub("", code))
        # Variants and trait methods are already part of the declaration.
        is_new = text.startswith("pub ") or text.startswith("impl") and " for " in text and "Structural" not in text
        if header and not is_new:
            continue
        yield from (line.rstrip() for line in text.splitlines() if line.strip())


def interface():
    pages = DOCUMENTATION.rglob("*.html")
    for path in sorted(pages):
        kind, _, name = path.stem.partition(".")
        page = path.read_text()
        # rustdoc writes a redirect for each private or hidden path of a public item. Those paths are not part of the API.
        if name and 'http-equiv="refresh"' not in page:
            where = "::".join(path.parent.relative_to(DOCUMENTATION.parent).parts)
            yield f"\n# {kind} {where}::{name}"
            yield from lines(page)


def main():
    current = [line for item in interface() for line in item.split("\n")]
    if sys.argv[2:] == ["--update"]:
        SNAPSHOT.write_text("\n".join(current).strip() + "\n")
        return
    previous = SNAPSHOT.read_text().splitlines()
    changes = list(difflib.unified_diff(previous, "\n".join(current).strip().splitlines(), "snapshot", "current", lineterm=""))
    if changes:
        print("\n".join(changes))
        sys.exit("The public API has changed. If that is intended, run: tests/task api --update")


main()
