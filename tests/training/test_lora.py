"""LoRA in the training programs: only adapters and new heads are trained, and only they are sent."""

import json
import sys
from functools import partial

import pytest
import torch
import torchvision
from conftest import REPOSITORY, error_line
from safetensors.torch import load_file, save_file
from support.hub import weights_or_skip

from benchmarks.common import lora
from benchmarks.cv import models
from benchmarks.cv.image_task import ImageTask
from benchmarks.cv.models import imagenet
from benchmarks.nlp import models as language_models
from horovod_dpsgd import export
from horovod_dpsgd.errors import DataError, RecipeError, UserError
from horovod_dpsgd.training import Recipe
from horovod_dpsgd.training.storage import frozen_base
from horovod_dpsgd.training.storage.checkpoints import checkpoint

transformers = pytest.importorskip("transformers")
peft = pytest.importorskip("peft")


@pytest.mark.mpi
@pytest.mark.parametrize(("launcher", "algo"), [("mpirun", "dpsgd"), ("torchrun", "ssgd")])
def test_adapters_alone_are_trained_sent_and_exported(request, monkeypatch, tmp_path, launcher, algo):
    config = transformers.GPT2Config(vocab_size=300, n_positions=8, n_embd=16, n_layer=1, n_head=2)
    transformers.GPT2LMHeadModel(config).save_pretrained(tmp_path / "gpt2")
    changes = [f"model=hf:{tmp_path}/gpt2", "model_options={pretrained: true, lora_rank: 2}"]
    changes += ["data_options={block_size: 8, vocabulary: 300, tokenizer: null}"]
    request.getfixturevalue(launcher)(
        2, REPOSITORY / "benchmarks/nlp/train.py", "--recipe=fine-tune-gpt2", "--synthetic", "--max-steps=4",
        "--lr=0.01", f"--algo={algo}", f"--output={tmp_path}/run", *(f"--set={change}" for change in changes),
    )  # fmt: skip
    adapters = 2 * ((16 + 48) + (16 + 16) + (16 + 64) + (64 + 16))  # rank x (inputs + outputs) of four layers
    sent = json.loads((tmp_path / "run/result.json").read_text())["bytes_sent_per_step"]
    assert 4 * adapters <= sent < 8 * adapters  # with padding
    saved = torch.load(tmp_path / "run/checkpoints/step-00000004/learner-001.pt")["algorithm"]["model"]
    assert sum(weights.numel() for weights in saved.values()) == adapters

    base = transformers.GPT2LMHeadModel.from_pretrained(tmp_path / "gpt2")
    before = {name: weights.clone() for name, weights in base.state_dict().items()}
    tuned = lora.adapted(base, 2)
    tuned.load_state_dict(checkpoint.mean_model(checkpoint.newest(tmp_path / "run/checkpoints", print)))
    changed = {name for name, w in tuned.merge_and_unload().state_dict().items() if not w.equal(before[name])}
    layers = ("attn.c_attn", "attn.c_proj", "mlp.c_fc", "mlp.c_proj")
    assert changed == {f"transformer.h.0.{layer}.weight" for layer in layers}

    monkeypatch.setattr(sys, "argv", ["export", str(tmp_path / "run"), str(tmp_path / "adapter")])
    export.main()
    assert sum(w.numel() for w in load_file(tmp_path / "adapter/adapter_model.safetensors").values()) == adapters
    loaded = peft.AutoPeftModelForCausalLM.from_pretrained(tmp_path / "adapter").merge_and_unload()
    torch.testing.assert_close(loaded.state_dict(), base.state_dict())


def test_a_base_that_was_left_out_is_checked(tmp_path):
    model = torch.nn.Linear(2, 2)
    state = {"model": model.state_dict()}
    torch.save(frozen_base.leave_out(state, ["weight"]), tmp_path / frozen_base.FILE)
    assert "weight differs" in error_line(DataError, frozen_base.restore, dict(state), torch.nn.Linear(2, 2))
    frozen_base.restore(state, model)
    assert state["model"]["weight"].equal(frozen_base.saved(tmp_path)["weight"])
    (tmp_path / frozen_base.FILE).write_bytes(b"")
    assert "is damaged" in error_line(DataError, frozen_base.saved, tmp_path)


def test_an_image_model_trains_adapters_and_its_new_head(tmp_path):
    pytest.importorskip("timm")
    weights_or_skip(name := "timm/resnet18.a1_in1k")
    model = models.make(name, classes=3, pretrained=True, lora_rank=2)
    model(torch.randn(2, 3, 32, 32)).sum().backward()
    trained = {name: p for name, p in model.named_parameters() if p.requires_grad}
    assert all(p.grad is not None for p in trained.values())
    assert [tuple(p.shape) for name, p in trained.items() if ".lora_" not in name] == [(3, 512), (3,)]
    assert sum(".lora_A." in name for name in trained) == 20  # its convolutions

    state = model.state_dict()  # the forward pass has changed BatchNorm's statistics, which the adapter must keep
    adapter = {name: state[key] for name, key in lora.save_config(model, tmp_path).items()}
    save_file(adapter, tmp_path / "adapter_model.safetensors")
    loaded = peft.PeftModel.from_pretrained(models.make(name, classes=3, pretrained=True), tmp_path)
    images = torch.randn(2, 3, 32, 32)
    torch.testing.assert_close(loaded.eval()(images), model.eval()(images))


def test_layers_that_are_never_called_get_adapters_only_in_a_run_that_has_them(tmp_path, monkeypatch, caplog):
    swin = partial(torchvision.models.SwinTransformer, [4, 4], 8, [2], [1], [2, 2], 4, 0, 0, 0, num_classes=10)
    monkeypatch.setattr(imagenet, "make", lambda _spec: swin())
    options = {"model": "swin_t", "model_options": {"pretrained": True, "lora_rank": 2}}
    task = ImageTask(Recipe(task="cifar10", synthetic=True, lr=1, max_steps=1, batch_size=2, **options))
    assert "LoRA leaves 4 layers frozen, such as features.1.0.attn.qkv" in caplog.text
    model = task.make_model()
    model(torch.randn(2, 3, 32, 32)).sum().backward()
    assert all(p.grad is not None for p in model.parameters() if p.requires_grad)

    earlier = lora.adapted(swin(), 2, head=["head"])
    lora.save_config(earlier, tmp_path)
    task.load_config(tmp_path)
    before, resumed = ({n: p.requires_grad for n, p in m.named_parameters()} for m in (earlier, task.make_model()))
    assert resumed == before and len(resumed) > len(list(model.parameters()))


def test_what_lora_needs_is_named(monkeypatch):
    needs = "lora_rank freezes the weights: it needs pretrained: true"
    assert needs in error_line(RecipeError, models.check, "resnet18", lora_rank=2)
    assert needs in error_line(RecipeError, language_models.find, "gpt2", 300, 8, {"lora_rank": 2})
    monkeypatch.setitem(sys.modules, "peft", None)
    assert "pip install peft" in error_line(UserError, lora.adapted, torch.nn.Linear(1, 1), 2)
