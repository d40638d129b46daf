"""Modules keep the names that they had in released versions: scripts import them, and pickles refer to them."""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType

FOLDERS = {
    "gossip": "blocks",
    "job": "hardware shutdown waiting whereabouts",
    "pytorch": "ddp",
    "script": "agreement mistakes optimizer schedule_free sharded wrapper",
    "system": "cgroups files launching machine processes text_files",
    "terminal": "command_line installed progress",
    "training": "schedules",
}
NEW_NAMES = {
    f"{__package__}.{module}": f"{__package__}.{folder}.{module}"
    for folder, modules in FOLDERS.items()
    for module in modules.split()
}


class OldNames(MetaPathFinder, Loader):
    """An entry of `sys.meta_path`, by which the old name and the new one give the same module."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        return ModuleSpec(name, self) if name in NEW_NAMES else None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(NEW_NAMES[module.__name__])
