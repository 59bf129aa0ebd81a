"""The stored files of each release, unpacked."""

import shutil

import pytest

from tests.cli.conftest import decgan  # noqa: F401
from tests.promises.write_files import FILES, write_images
from tests.promises.write_retired import RETIRED, write_folders


@pytest.fixture(scope="session")
def stored(tmp_path_factory):
    """A folder with a folder for each release, and the images that their runs were trained on."""
    folder = tmp_path_factory.mktemp("stored")
    for archive in FILES.glob("*.zip"):
        shutil.unpack_archive(archive, folder / archive.stem)
    write_images(folder / "images")
    return folder


@pytest.fixture(scope="session")
def retired(tmp_path_factory):
    """A folder with the runs and exports of `write_retired.py`, and their folders of images."""
    folder = tmp_path_factory.mktemp("retired")
    for archive in RETIRED.glob("*.zip"):
        shutil.unpack_archive(archive, folder)
    write_folders(folder)
    return folder
