"""An encoder tells from which text a passage is. A small BERT with random weights stands in for a pretrained one."""

import pytest
import torch
from conftest import error_line
from support.sample_text import TOKENS

from benchmarks.nlp.passage_task import PassageTask
from horovod_dpsgd.errors import DataError, RecipeError
from horovod_dpsgd.training import Recipe

transformers = pytest.importorskip("transformers")
pytestmark = pytest.mark.usefixtures("cache")
CLS, SEP, SHIP, WHALE = 2, 3, 5, 6


@pytest.fixture
def task(tmp_path):
    """task(**keys): on ten and twenty passages of two classes, of which three and five are held out."""
    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 8}
    config = transformers.BertConfig(vocab_size=len(TOKENS), max_position_embeddings=8, **sizes)
    transformers.BertModel(config).save_pretrained(tmp_path / "bert")
    (tmp_path / "bert/vocab.txt").write_text("\n".join(TOKENS))
    for name, passages in {"train/ship": 10, "train/whale": 20, "valid/ship": 3, "valid/whale": 5}.items():
        file = tmp_path / f"passages/{name}.txt"
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(f"{file.stem} " * 4 * passages)
    (tmp_path / "passages/train/._ship.txt").write_bytes(b"\0\5\x16\7")
    usual = {"task": "passages", "model": f"hf:{tmp_path}/bert", "data_dir": tmp_path, "lr": 1, "max_steps": 1}
    return lambda **keys: PassageTask(Recipe(**{"batch_size": 2, "data_options": {"block_size": 6}} | usual | keys))


def test_classes_have_equally_many_passages_between_cls_and_sep(task):
    made = task()
    assert (made.classes, made.samples, made.heldout_samples) == (2, 20, 6)
    ((tokens, labels),) = made.train_batches([torch.tensor([9, 10])])
    assert tokens.tolist() == [[CLS, *[SHIP] * 4, SEP], [CLS, *[WHALE] * 4, SEP]]
    assert labels.tolist() == [0, 1]
    assert task(data_options={"block_size": 6, "heldout_blocks": 2}).heldout_samples == 4


@pytest.mark.parametrize("rank", [0, 2])
def test_the_encoder_learns_the_classes(task, rank):
    pytest.importorskip("peft")
    torch.manual_seed(0)
    made = task(model_options={"lora_rank": rank})
    model = made.make_model()
    trained = {name: p for name, p in model.named_parameters() if p.requires_grad}
    assert any("embeddings" in name for name in trained) == (rank == 0)
    assert any("classifier" in name for name in trained)
    optimizer = torch.optim.Adam(trained.values(), 0.02)
    for batch in made.train_batches([torch.arange(20)] * 60):
        optimizer.zero_grad()
        made.loss(model, batch).backward()
        optimizer.step()
    model.requires_grad_(False).eval()
    scores = [made.score(model, batch) for shard in range(2) for batch in made.shard_batches("heldout", shard, 2)]
    assert [(score.errors, score.samples) for score in scores] == [(0, 3), (0, 3)]


def test_what_does_not_fit_is_one_line(task, tmp_path):
    assert "has 8 positions" in error_line(RecipeError, task, data_options={"block_size": 9})
    assert "needs a model hf:" in error_line(RecipeError, task, model="transformer")
    assert "model_options.pretrained" in error_line(RecipeError, task, model_options={"pretrained": False})
    (tmp_path / "passages/valid/ship.txt").write_text("ship")
    assert "not enough for a passage of 4" in error_line(DataError, task)
    (tmp_path / "passages/valid/ship.txt").unlink()
    assert "train has ship.txt, whale.txt; valid has whale.txt" in error_line(DataError, task)


def test_the_checksum_that_hosts_compare_follows_the_text(task, tmp_path):
    original = task().checksum_of_contents()
    assert task().checksum_of_contents() == original
    file = tmp_path / "passages/valid/ship.txt"
    file.write_text(file.read_text().replace("ship", "whale", 1))
    assert task().checksum_of_contents() != original
