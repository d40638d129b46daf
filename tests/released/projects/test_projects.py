"""Users' projects print, score and export what they did with the releases."""

import json

import pytest
from conftest import REPOSITORY

from released.projects.projects import ANSWERS, PROJECTS, answer


def rounded(expected):
    """Another processor rounds differently."""
    if isinstance(expected, dict):
        return {key: list(map(rounded, values)) for key, values in expected.items()}
    return pytest.approx(expected, rel=1e-4, abs=1e-5) if isinstance(expected, float) else expected


@pytest.mark.mpi
@pytest.mark.parametrize("name", PROJECTS)
def test_a_project_gets_the_answer_of_the_releases(name, tmp_path):
    project = PROJECTS[name]
    stored = json.loads(ANSWERS.read_text())[name]
    found = answer(project, REPOSITORY, tmp_path / "project")
    for release in [project.right] if project.right else stored:
        assert found == rounded(stored[release]), release
