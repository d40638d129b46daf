"""Write the list of commands into docs/commands.md, and the data and model options into docs/options.md.

    PYTHONPATH=. python tools/program_reference.py

As with api_reference.py, a page marks what is generated. A table of options names the class that defines them, or a
function that takes them as keyword-only arguments:

    <!-- options: benchmarks.asr.speech_task.DataOptions -->
    <!-- end options -->

Names and defaults come from the code. Descriptions link to the guides, so they are written on the page, and are kept.
A new option gets an empty description, and a test fails until you fill it in.
"""

import json
import pkgutil
import re
from pathlib import Path

from benchmarks.common.lora import PeftOptions
from benchmarks.common.options import of_function
from horovod_dpsgd import console

DOCS = Path(__file__).resolve().parent.parent / "docs"
PAGES = (DOCS / "commands.md", DOCS / "options.md")
COMMANDS = re.compile(r"<!-- commands -->.*?<!-- end commands -->", re.DOTALL)
OPTIONS = re.compile(r"<!-- options: (\S+) -->(.*?)<!-- end options -->", re.DOTALL)
ROW = re.compile(r"^\| `(\w+)` \|.*?\| *(.*?) *\|$", re.MULTILINE)  # captures the name and the description


def command_list() -> str:
    """Return the commands as `horovod-dpsgd --help` lists them, between their markers."""
    commands = re.findall(r"^ +(horovod-dpsgd .*)", console.__doc__ or "", re.MULTILINE)
    return "\n".join(["<!-- commands -->", "", "```text", *commands, "```", "", "<!-- end commands -->"])


def option_table(dotted_name: str, old_table: str) -> str:
    """Return the table for a class or function between its markers, with the descriptions from `old_table`."""
    group = pkgutil.resolve_name(dotted_name)
    if not hasattr(group, "model_fields"):
        group = of_function(group)

    listed_elsewhere = {} if group is PeftOptions else PeftOptions.model_fields  # four classes inherit these
    descriptions = dict(ROW.findall(old_table))
    lines = ["| Option | Default | Meaning |", "|---|---|---|"]
    for name, field in group.model_fields.items():
        if field.is_required():  # the task supplies these values, which the text above the table explains
            continue
        if name in listed_elsewhere:
            continue
        default = field.get_default(call_default_factory=True)
        if not isinstance(default, str):
            default = json.dumps(default)  # also valid YAML, so it can be passed to --set
        lines.append(f"| `{name}` | `{default}` | {descriptions.get(name, '')} |")
    return "\n".join([f"<!-- options: {dotted_name} -->", "", *lines, "", "<!-- end options -->"])


def updated(page: str) -> str:
    """Return the text of a page with its generated parts brought up to date."""
    page = COMMANDS.sub(lambda _: command_list(), page)
    return OPTIONS.sub(lambda match: option_table(match[1], match[2]), page)


if __name__ == "__main__":
    for path in PAGES:
        path.write_text(updated(path.read_text()))
