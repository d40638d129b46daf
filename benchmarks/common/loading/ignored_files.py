"""Recognize the files that operating systems, storage devices and tools leave in data folders."""

IGNORED_NAMES = {  # in lower case
    "thumbs.db", "ehthumbs.db", "desktop.ini", "icon\r",  # views of Windows' and macOS' file managers
    "$recycle.bin", "recycler", "system volume information", "__macosx", "lost+found",
    "@eadir", "@tmp", "@recycle", "@recently-snapshot", "#recycle", "#snapshot", "~snapshot",  # of network storage
    "network trash folder", "temporary items", "__pycache__",
}  # fmt: skip


def is_ignored(name: str) -> bool:
    """Return whether a file or folder of this name is not part of the data.

    That is the case for hidden names, such as `._0.jpg` (written by macOS on other disks) and `.ipynb_checkpoints`, and
    for the names in `IGNORED_NAMES`.
    """
    return name.startswith(".") or name.lower() in IGNORED_NAMES or name.lower().endswith(":zone.identifier")
