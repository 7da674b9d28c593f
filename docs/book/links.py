"""An mdBook preprocessor that makes links written for a git host work in the book.

A link that leaves `docs/` leads into the checkout, or into the repository if `output.html.git-repository-url` is set.
A link to a `README.md` gets the name that mdBook gives that page.
"""

import json
import posixpath
import re
import sys
from pathlib import Path
from typing import Any

# The path of an inline link or a link definition, unless it is a URL.
LINK = re.compile(r"(\]\(|^\[[^\]]+\]: )([\w./-]+)(?=[#)]|$)", re.MULTILINE)


def rewrite(items: list[Any], source: str, files: str) -> None:
    for chapter in (item["Chapter"] for item in items if "Chapter" in item):
        directory = posixpath.join(source, posixpath.dirname(chapter["source_path"]))

        def target(link: re.Match[str], directory: str = directory) -> str:
            path = posixpath.normpath(posixpath.join(directory, link[2]))
            if not path.startswith(f"{source}/"):
                return f"{link[1]}{files}/{path}"
            return link[1] + re.sub(r"README\.md$", "index.md", link[2])

        chapter["content"] = LINK.sub(target, chapter["content"])
        rewrite(chapter["sub_items"], source, files)


context, book = json.load(sys.stdin)
config = context["config"]
repository = config["output"]["html"].get("git-repository-url")
files = f"{repository}/blob/main" if repository else Path(context["root"]).resolve().as_uri()
rewrite(book["items"], config["book"]["src"], files)
json.dump(book, sys.stdout)
