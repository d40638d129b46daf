"""The pretrained models and their data. Each is prepared once as a file, from which every run starts."""

from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from horovod_dpsgd.errors import DataError
from horovod_dpsgd.system.files import atomic_file

RESNET = "resnet18.a1_in1k"
IMAGE_SIZE = 64
IMAGES = {"train": 30_000, "test": 1_000}
MINILM = "sentence-transformers/all-MiniLM-L6-v2"
PASSAGE_TOKENS = 32
PASSAGES = {"train": 3_000, "test": 125}  # of each novel, at most

# "weights" in float16, the "config" of the network, and for "train" and "test" the samples and their labels
Prepared = dict[str, Any]


def _prepare_resnet(data: Path) -> Prepared:
    import timm
    from torchvision.datasets import ImageFolder
    from torchvision.io import read_file

    network = timm.create_model(RESNET, pretrained=True, num_classes=0)
    prepared: Prepared = {"weights": network.half().state_dict(), "config": {}}
    for split, size in IMAGES.items():
        files = ImageFolder(data / split).samples
        chosen = [files[i] for i in torch.randperm(len(files))[:size]]
        jpegs = nn.utils.rnn.pad_sequence([read_file(name) for name, _ in chosen], batch_first=True)
        prepared[split] = jpegs, torch.tensor([label for _, label in chosen])
    return prepared


class ResNet(nn.Module):
    """Classifies JPEG files, whose bytes are padded with zeros."""

    def __init__(self, config: dict[str, Any], classes: int) -> None:
        import timm

        super().__init__()
        self.body = timm.create_model(RESNET, num_classes=0, **config)
        self.head = nn.Linear(self.body.num_features, classes)

    def forward(self, jpegs: Tensor) -> Tensor:
        from torchvision.io import decode_jpeg

        images = torch.stack(decode_jpeg(list(jpegs)))
        pixels = (images.to(self.head.weight.device) / 255 - 0.45) / 0.225
        return self.head(self.body(nn.functional.interpolate(pixels, IMAGE_SIZE, mode="bilinear")))


def _prepare_minilm(data: Path) -> Prepared:
    from transformers import AutoTokenizer, BertModel

    tokenizer = AutoTokenizer.from_pretrained(MINILM)
    novels = [novel for name in ("valid", "test") for novel in (data / f"{name}.txt").read_text().split("\n\n")]
    splits: dict[str, list[Tensor]] = {"train": [], "test": []}
    for novel in novels:
        lines = tokenizer(novel.splitlines(), add_special_tokens=False, verbose=False)["input_ids"]
        passages = torch.tensor([token for line in lines for token in line]).unfold(0, PASSAGE_TOKENS, PASSAGE_TOKENS)
        for split, part in zip(splits, passages.tensor_split([len(passages) * 4 // 5]), strict=True):
            splits[split].append(part[torch.randperm(len(part))[: PASSAGES[split]]])

    # Half of the model is its embedding. Rows that are never trained would be dead weight for the peers to send
    used = torch.cat([*splits["train"], *splits["test"]]).unique()
    network = BertModel.from_pretrained(MINILM, add_pooling_layer=False)
    weights = {name: tensor.half() for name, tensor in network.state_dict().items()}
    weights["embeddings.word_embeddings.weight"] = weights["embeddings.word_embeddings.weight"][used]
    sizes = ("hidden_size", "num_hidden_layers", "num_attention_heads", "intermediate_size")
    config = {key: getattr(network.config, key) for key in sizes} | {"vocab_size": len(used), "pad_token_id": None}
    prepared: Prepared = {"weights": weights, "config": config}
    for split, parts in splits.items():
        labels = torch.cat([torch.full([len(part)], label) for label, part in enumerate(parts)])
        prepared[split] = torch.searchsorted(used, torch.cat(parts)).short(), labels
    return prepared


class MiniLM(nn.Module):
    """Tells from which novel a passage of tokens is."""

    def __init__(self, config: dict[str, Any], classes: int) -> None:
        from transformers import BertConfig, BertModel

        super().__init__()
        self.body = BertModel(BertConfig(**config), add_pooling_layer=False)
        self.head = nn.Linear(config["hidden_size"], classes)

    def forward(self, passages: Tensor) -> Tensor:
        tokens = passages.to(self.head.weight.device, torch.long)
        return self.head(self.body(tokens).last_hidden_state.mean(1))


class Model(NamedTuple):
    """A model of the race.

    Attributes:
        folder: Of its data, inside --data-dir.
        batch: The base batch of one host.
        lr: Where tuning starts.
    """

    title: str
    folder: str
    prepare: Callable[[Path], Prepared]
    network: type[ResNet | MiniLM]
    batch: int
    lr: float


MODELS = {
    "resnet18": Model("ResNet-18", "cifar10-jpeg", _prepare_resnet, ResNet, batch=32, lr=2e-3),
    "minilm": Model("MiniLM", "novels", _prepare_minilm, MiniLM, batch=8, lr=2e-4),
}


def prepare(name: str, data: Path | None, folder: Path) -> None:
    """Write a model's file, unless `folder` has it. Raises DataError without the data."""
    model = MODELS[name]
    path = folder / f"{name}.pt"
    if path.exists():
        return
    if data is None or not (data / model.folder).is_dir():
        raise DataError(f"{name} needs a --data-dir with the folder {model.folder}")
    torch.manual_seed(0)
    prepared = model.prepare(data / model.folder)
    folder.mkdir(parents=True, exist_ok=True)
    with atomic_file(path) as file:
        torch.save(prepared, file)


@cache
def load(name: str, folder: Path) -> Prepared:
    return dict(torch.load(folder / f"{name}.pt"))


def new_network(name: str, prepared: Prepared, seed: int) -> nn.Module:
    """Return the pretrained network with a new head, which is the same on all hosts."""
    torch.manual_seed(seed)
    network = MODELS[name].network(prepared["config"], classes=int(prepared["train"][1].max()) + 1)
    network.body.load_state_dict(prepared["weights"])
    return network
