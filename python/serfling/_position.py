"""The file in which a stream keeps its position."""

from __future__ import annotations

import os
from pathlib import Path

# A serfling agent answers this position with a gap and its whole history.
_UNKNOWN_POSITION = "0"


class _PositionFile:
    """One thread at a time may save."""

    def __init__(self, path: Path) -> None:
        self._path = _to_absolute(path)
        self.position = _load_position(path)

    def save(self, position: str) -> None:
        new_file = Path(f"{self._path}.new")
        # Exclusive creation does not follow a link that another user has planted. With a fixed name, crashes
        # leave at most one file behind.
        new_file.unlink(missing_ok=True)
        with new_file.open("x") as file:
            file.write(position)
        new_file.replace(self._path)
        self.position = position


def _to_absolute(path: Path) -> Path:
    """Makes a path independent of the working directory, unless that lies below an inaccessible one, as after `sudo -u`."""
    absolute_path = path.absolute()
    return absolute_path if os.path.isdir(absolute_path.parent) else path


def _load_position(path: Path) -> str:
    """Returns the saved position, which is empty only if the file does not exist."""
    try:
        # The file is not flushed to disk for each event, so a power failure can leave it empty or damaged.
        return path.read_text(errors="replace") or _UNKNOWN_POSITION
    except FileNotFoundError:
        return ""
