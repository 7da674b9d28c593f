#!/usr/bin/env python3
"""Writes the license notices of the third-party code that workspace packages link on this platform. Compiles nothing."""

import argparse
import importlib.util
import json
import re
import shutil
import subprocess
import sys
from collections import defaultdict
from pathlib import Path
from typing import Any

REPOSITORY = Path(__file__).resolve().parent.parent
NOTICE_NAME = re.compile(r"(un)?licen[cs]e|copying|copyright|notice", re.IGNORECASE)
RULE = "=" * 80

# An element of `packages` in the output of `cargo metadata`.
Crate = dict[str, Any]


def output_of(*command: str) -> str:
    try:
        return subprocess.check_output(command, cwd=REPOSITORY, encoding="utf-8").strip()
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"cannot collect the license notices, which needs Rust (https://rustup.rs): {error}")


def read(path: Path) -> str:
    return path.read_text(encoding="utf-8", errors="replace").strip("\n")


def linked_crates(packages: list[str]) -> list[Crate]:
    # `cargo metadata` alone would add the features that only tests enable.
    options = ["--locked", "--edges=normal,no-proc-macro", "--prefix=none", "--color=never"]
    tree = output_of("cargo", "tree", *options, *(f"--package={package}" for package in packages))
    linked = {tuple(line.split()[:2]) for line in tree.splitlines()}
    host = output_of("rustc", "--print", "host-tuple")
    metadata = json.loads(output_of("cargo", "metadata", "--locked", "--format-version=1", "--filter-platform", host))
    third_party = [crate for crate in metadata["packages"] if crate["id"] not in metadata["workspace_members"]]
    return [crate for crate in third_party if (crate["name"], f"v{crate['version']}") in linked]


def standard_text(crate: Crate) -> str:
    """Returns the license of a crate that declares one, but was published without its text."""
    expression = crate["license"] or ""
    choices = [] if " AND " in expression else re.split(r" OR |\s*/\s*", expression)
    if "Apache-2.0" in choices:
        return read(REPOSITORY / "LICENSE")
    if "MIT" in choices:
        authors = ", ".join(crate["authors"]) or f"the authors of {crate['name']}"
        return f"Copyright (c) {authors}\n\n{read(REPOSITORY / 'deploy/licenses/MIT.txt')}"
    sys.exit(f"the crate {crate['name']} has no license file; add '{expression}' to standard_text in {__file__}")


def notices(crate: Crate) -> dict[str, str]:
    """Returns a crate's notices by file name. Those in subdirectories cover bundled code, such as mimalloc's C."""
    root = Path(crate["manifest_path"]).parent
    files = {path for path in root.rglob("*") if NOTICE_NAME.match(path.name) or path.parent.name == "LICENSES"}
    files = {path for path in files if path.is_file() and path.suffix != ".rs"}
    if crate["license_file"]:
        files.add(root / crate["license_file"])
    texts = {str(path.relative_to(root)): read(path) for path in sorted(files)}
    if not crate["license_file"] and not any(path.parent == root for path in files):
        texts["standard text"] = standard_text(crate)
    return texts


def render(crates: list[Crate]) -> str:
    """Lists each distinct text once, below the crates that have it."""
    owners = defaultdict(list)
    for crate in crates:
        for name, text in notices(crate).items():
            owners[text].append(f"{crate['name']} {crate['version']} ({crate['license']}): {name}")
    sections = ["\n".join([RULE, *names, RULE, "", text]) for text, names in owners.items()]
    return "\n\n".join(["Quorate contains these Rust crates. Their source is on https://crates.io.", *sections]) + "\n"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path)
    programs = ["quorate-node", "quorate-cli", "quorate-gateway"]
    parser.add_argument("packages", nargs="*", default=programs, help="default: those of the three programs")
    args = parser.parse_args()

    standard_library = Path(output_of("rustc", "--print", "sysroot"), "share/doc/rust/COPYRIGHT-library.html")
    if not standard_library.is_file():
        sys.exit(f"{standard_library} is missing; use a toolchain from https://rustup.rs")
    text = render(linked_crates(args.packages))
    args.directory.mkdir(parents=True, exist_ok=True)
    (args.directory / "crates.txt").write_text(text, encoding="utf-8")
    shutil.copyfile(standard_library, args.directory / "rust-standard-library.html")
    # deploy/dist installs Zig as the linker, which adds its own runtime routines.
    if (zig := importlib.util.find_spec("ziglang")) and zig.origin:
        shutil.copyfile(Path(zig.origin).with_name("LICENSE"), args.directory / "zig.txt")


if __name__ == "__main__":
    main()
