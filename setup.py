"""What setup.cfg cannot say: the training scripts that come with the package, and a README for PyPI.

The files of benchmarks/ that MANIFEST.in names are installed in horovod_dpsgd/programs/benchmarks/, because a top-level
package called `benchmarks` could clash with other packages.
"""

import os
import re
import shutil
from pathlib import Path

from setuptools import setup
from setuptools.command.build_py import build_py

SOURCE = os.environ.get("DPSGD_SOURCE_URL")  # where this commit can be browsed; the release workflow sets it
CODE_OR_LINK = re.compile(r"```.*?```|`[^`]*`|(?P<image>!?)\[(?P<text>[^]]*)]\((?!\w+:|#)(?P<path>[^)]+)\)", re.DOTALL)


def for_pypi(match: re.Match[str]) -> str:
    """PyPI cannot follow a relative link. Make it absolute, or plain text if the repository's address is unknown."""
    image, text, path = match.groups()
    if path is None:
        return match[0]
    if SOURCE:
        return f"{image}[{text}]({SOURCE}/{path}{'?raw=true' if image else ''})"
    return f"*Figure in `{path}`: {text}*" if image else text


class WithPrograms(build_py):
    """Copies the scripts into the package. An editable installation uses those of the clone instead."""

    def run(self) -> None:
        super().run()
        if self.editable_mode:
            return
        target = Path(self.build_lib, "horovod_dpsgd", "programs")
        shutil.rmtree(target, ignore_errors=True)
        self.run_command("egg_info")
        for file in self.get_finalized_command("egg_info").filelist.files:
            if file.startswith("benchmarks/"):
                (target / file).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(file, target / file)


readme = CODE_OR_LINK.sub(for_pypi, Path("README.md").read_text(encoding="utf-8"))
setup(cmdclass={"build_py": WithPrograms}, long_description=readme, project_urls={"Source": SOURCE} if SOURCE else {})
