"""Fails if a page of the built site links to a missing file or heading: links.py DIRECTORY"""

import sys
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit


class Page(HTMLParser):
    def __init__(self, path: Path) -> None:
        super().__init__()
        self.anchors: set[str] = set()
        self.links: list[str] = []
        self.feed(path.read_text())

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        for name, value in attrs:
            if value and name == "id":
                self.anchors.add(value)
            elif value and name in ("href", "src") and tag != "base":
                self.links.append(value)


def resolves(link: str, path: Path, pages: dict[Path, Page]) -> bool:
    url = urlsplit(link)
    if url.scheme:
        return True

    target = (path.parent / unquote(url.path)).resolve() if url.path else path
    if url.fragment:
        return target in pages and unquote(url.fragment) in pages[target].anchors
    return target.exists()


def main(site: Path) -> None:
    pages = {path: Page(path) for path in site.rglob("*.html")}
    if not pages:
        sys.exit(f"cannot find any page in {site}")

    broken = [
        f"{path.relative_to(site)}: {link}"
        for path, page in pages.items()
        for link in page.links
        if not resolves(link, path, pages)
    ]
    if broken:
        sys.exit("broken links:\n" + "\n".join(broken))
    print(f"all links on {len(pages)} pages resolve")


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve())
