"""An mdBook preprocessor that makes links written for a git host work in the book.

A link that leaves `docs/` gets the repository's URL. A link to a `README.md` gets the name that mdBook gives that page.
"""

import json
import posixpath
import re
import sys
from typing import Any

# The path of an inline link or a link definition, unless it is a URL.
LINK = re.compile(r"(\]\(|^\[[^\]]+\]: )([\w./-]+)(?=[#)]|$)", re.MULTILINE)


def rewrite(items: list[Any], source: str, repository: str) -> None:
    for chapter in (item["Chapter"] for item in items if "Chapter" in item):
        directory = posixpath.join(source, posixpath.dirname(chapter["source_path"]))

        def target(link: re.Match[str], directory: str = directory) -> str:
            path = posixpath.normpath(posixpath.join(directory, link[2]))
            if not path.startswith(f"{source}/"):
                return f"{link[1]}{repository}/blob/main/{path}"
            return link[1] + re.sub(r"README\.md$", "index.md", link[2])

        chapter["content"] = LINK.sub(target, chapter["content"])
        rewrite(chapter["sub_items"], source, repository)


context, book = json.load(sys.stdin)
config = context["config"]
rewrite(book["items"], config["book"]["src"], config["output"]["html"]["git-repository-url"])
json.dump(book, sys.stdout)
