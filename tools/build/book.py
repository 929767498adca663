"""Builds the documentation site and checks its links: book.py REPOSITORY OUTPUT_DIRECTORY.

Pages link to files all over the repository, so that they also work in a source browser. They are copied with
those files into a tree of the same shape, from which mdBook builds. Links to other sites are not checked.
"""

import os
import re
import shutil
import subprocess
import sys
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit

LINK = re.compile(r"\[([^\[\]]*)\]\(([^)\s#:]+)(#[^)\s]*)?\)")
IMAGE = re.compile(r'(?:src|srcset)="([^":]+)"')


def resolve(page, target):
    return Path(os.path.normpath(page.parent / target))


def stage(root, source):
    """Copies the pages and the files that they link to. Returns the pages."""

    def copy(path):
        if (root / path).is_file() and path.suffix != ".md":
            (source / path).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(root / path, source / path)

    def adapt(page, link):
        path = resolve(page, link[2])
        copy(path)
        if not (root / path).is_dir():
            # Any other Markdown file is not part of the site.
            is_left_out = path.suffix == ".md" and path not in pages and (root / path).is_file()
            return link[1] if is_left_out else link[0]
        return f"[{link[1]}]({link[2].rstrip('/')}/README.md)" if path / "README.md" in pages else link[1]

    summary = Path("docs/SUMMARY.md")
    text = (root / summary).read_text()
    pages = [resolve(summary, link[2]) for link in LINK.finditer(text)]
    source.mkdir(parents=True)
    (source / summary.name).write_text(LINK.sub(lambda it: f"[{it[1]}]({resolve(summary, it[2])})", text))
    for page in pages:
        text = (root / page).read_text()
        # mdBook would take a path parameter at the end of a heading for the heading's attributes.
        text = re.sub(r"(?m)^(#+ .*/\{\w+)\}$", r"\1&#125;", text)
        for image in IMAGE.findall(text):
            copy(resolve(page, image))
        (source / page).parent.mkdir(parents=True, exist_ok=True)
        (source / page).write_text(LINK.sub(lambda link, page=page: adapt(page, link), text))
    return pages + [summary]


class Page(HTMLParser):
    def __init__(self, path):
        super().__init__()
        self.ids, self.links = set(), []
        self.feed(path.read_text())

    def handle_starttag(self, tag, attributes):
        self.ids.update(value for name, value in attributes if name == "id")
        self.links += [value for name, value in attributes if name in ("href", "src", "srcset") and value]


def broken_links(site):
    pages = {path: Page(path) for path in site.rglob("*.html") if path.name != "404.html"}
    for path, page in sorted(pages.items()):
        for link in page.links:
            url = urlsplit(link)
            target = resolve(path, unquote(url.path)) if url.path else path
            has_anchor = not url.fragment or target not in pages or unquote(url.fragment) in pages[target].ids
            if not url.scheme and not (target.is_file() and has_anchor):
                yield f"{path.relative_to(site).with_suffix('.md')}: broken link to {link}"


def main():
    root, output = (Path(argument).resolve() for argument in sys.argv[1:])
    shutil.rmtree(output / "src", ignore_errors=True)
    pages = stage(root, output / "src")
    shutil.copyfile(root / "docs/book.toml", output / "book.toml")
    subprocess.run(["mdbook", "build", output], check=True)
    documents = sorted(path.relative_to(root) for path in (root / "docs").rglob("*.md"))
    problems = [f"{path} is not in docs/SUMMARY.md" for path in documents if path not in pages]
    problems += broken_links(output / "book")
    sys.exit("\n".join(problems) or None)


main()
