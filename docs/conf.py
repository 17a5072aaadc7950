"""Sphinx configuration: ``pip install '.[docs]' && sphinx-build docs build/docs``."""

import subprocess
import sys
from pathlib import Path

from sphinx.application import Sphinx

project = "greedw"
html_title = "greedw"
html_theme = "furo"
html_theme_options = {"light_css_variables": {"code-font-size": "0.75rem"}}  # 100 characters fit
html_show_copyright = False
highlight_language = "text"  # most unlabeled blocks are shell commands or output
sys.path.append(str(Path(__file__).parent))
extensions = ["myst_parser", "wire_messages"]
myst_heading_anchors = 4


def _write_commands(app: Sphinx) -> None:
    """Generate the command reference from the CLI, so that it is always current."""
    command = [sys.executable, "-m", "typer", "greedw_cli.commands", "utils", "docs"]
    command += ["--name", "greedw", "--title", "All options of greedw"]
    with (Path(app.srcdir) / "commands.md").open("w", encoding="utf-8") as page:
        subprocess.run(command, check=True, stdout=page)  # noqa: S603


def setup(app: Sphinx) -> None:
    """Register the hook that generates the command reference."""
    app.connect("builder-inited", _write_commands)
