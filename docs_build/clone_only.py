"""A Markdown extension that leaves a part of a page out of the site. `zensical.toml` names this module.

Such a part links to files outside `docs/`, which exist in a clone but not on the site.
"""

import re

from markdown import Extension, Markdown
from markdown.preprocessors import Preprocessor

from docs_build.markers import CLONE_ONLY_BEGIN, CLONE_ONLY_END

PART = re.compile(f"{CLONE_ONLY_BEGIN}.*?{CLONE_ONLY_END}", re.DOTALL)


class RemoveParts(Preprocessor):
    def run(self, lines: list[str]) -> list[str]:
        return PART.sub("", "\n".join(lines)).split("\n")


class CloneOnly(Extension):
    def extendMarkdown(self, md: Markdown) -> None:
        # The priority makes this run before Markdown extracts the HTML comments.
        md.preprocessors.register(RemoveParts(md), "clone_only", priority=100)
