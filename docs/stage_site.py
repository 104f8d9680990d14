"""Copy the documentation site's sources into a folder, from which `make site` builds it.

The pages have relative links to files outside docs/, which work on GitHub. So that they also work on the site, without
a repository's URL, each such file or folder becomes a page under `repository/`.
"""

from __future__ import annotations

import posixpath
import re
import shutil
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
_RELATIVE_LINK = re.compile(r"(?<=\]\()[^):#\s]+(?=(?:#[^)\s]*)?\))")
_TABLE_ROW = re.compile(r"^\|.*", re.MULTILINE)
_LISTING_OPTIONS = "---\nhide: [navigation, toc]\nsearch: {exclude: true}\n---\n\n"
_PICTURES = {".gif", ".png", ".svg"}


def stage(root: Path, output: Path) -> None:
    """Replace the folder `output` with the site's configuration and pages.

    Raises:
        ValueError: If the navigation and the pages in docs/ differ, or if a link names no file of the repository.
    """
    docs = root / "docs"
    config = (docs / "zensical.toml").read_text()
    pages = {path.relative_to(docs).as_posix() for path in docs.rglob("*.md")}
    in_navigation = {name for name in re.findall(r'"(\S+\.md)"', config) if not name.startswith("repository/")}
    differing = pages ^ in_navigation
    if differing:
        raise ValueError(f"{', '.join(sorted(differing))}: `nav` in docs/zensical.toml must list each page in docs/")

    shutil.rmtree(output, ignore_errors=True)
    output.mkdir(parents=True)
    (output / "zensical.toml").write_text(config)

    sources = [*docs.rglob("*.md"), *root.glob("*.md"), docs / "site.css"]
    for source in sources:  # The list grows with the files that its pages link to.
        copy = output / "pages" / _site_path(root, source)
        copy.parent.mkdir(parents=True, exist_ok=True)
        if source.suffix == ".md":
            text, targets = _relink(root, source)
            # GitHub needs a backslash before a pipe in a table's code, where the generator would show it.
            copy.write_text(_TABLE_ROW.sub(lambda row: row[0].replace("\\|", "|"), text))
            sources += targets.difference(sources)
        elif copy.suffix == ".md":
            copy.write_text(_listing(root, source))
        else:
            shutil.copyfile(source, copy)


def _site_path(root: Path, source: Path) -> str:
    """Return where a file or folder goes on the site. Anything but a page or a picture becomes a listing."""
    if source.is_relative_to(root / "docs") and source.suffix in {".md", ".css", *_PICTURES}:
        return source.relative_to(root / "docs").as_posix()
    # The generator skips names that begin with a dot.
    path = f"repository/{source.relative_to(root).as_posix()}".replace("/.", "/")
    return path if source.suffix in {".md", *_PICTURES} else f"{path}/listing.md"


def _relink(root: Path, page: Path) -> tuple[str, set[Path]]:
    """Return a page's text with the site's paths in its links, and the files that it links to."""
    targets = set()

    def replace(link: re.Match[str]) -> str:
        target = (page.parent / link[0]).resolve()
        if not (target.exists() and target.is_relative_to(root)):
            raise ValueError(f"{page.relative_to(root)} links to {link[0]}, which is not in the repository")
        targets.add(target)
        return posixpath.relpath(_site_path(root, target), posixpath.dirname(_site_path(root, page)) or ".")

    return _RELATIVE_LINK.sub(replace, page.read_text()), targets


def _listing(root: Path, source: Path) -> str:
    """Return a page that shows a file's text or a folder's entries."""
    if source.is_dir():
        entries = (entry for entry in sorted(source.iterdir()) if entry.name != "__pycache__")
        text = "\n".join(f"{entry.name}/" if entry.is_dir() else entry.name for entry in entries)
    else:
        text = source.read_text().rstrip()
    fence = "`" * 8
    return f"{_LISTING_OPTIONS}# `{source.relative_to(root)}`\n\n{fence}{source.suffix[1:]}\n{text}\n{fence}\n"


if __name__ == "__main__":
    try:
        stage(ROOT, ROOT / "build/site")
    except ValueError as error:
        sys.exit(str(error))
