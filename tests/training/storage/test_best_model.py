"""Which evaluation is a run's best."""

import math
from types import SimpleNamespace

import pytest
import torch

from horovod_dpsgd.training.evaluation import Heldout
from horovod_dpsgd.training.storage import best_model
from horovod_dpsgd.training.storage.best_model import BestModel

LOSSES_AND_ERRORS = [(3.0, 40.0), (1.0, 35.0), (2.0, 30.0), (1.5, 30.0), (math.nan, 0.0), (1.2, 31.0)]


@pytest.mark.parametrize(("best_by", "expected"), [("loss", 1), ("error_percent", 3)])
def test_the_task_names_the_figure_that_chooses_the_best_model_also_after_a_resume(tmp_path, best_by, expected):
    task = SimpleNamespace(best_by=best_by, heldout_figures=lambda _loss: {})
    for step, scores in enumerate(LOSSES_AND_ERRORS):
        best = BestModel(tmp_path, writes=True)
        best.begin(step)
        best.update(step, Heldout(*scores), torch.nn.Linear(1, 1), task)
        best.wait()
    assert best.record["step"] == best_model.record_in(best_model.find([tmp_path]))["step"] == expected
