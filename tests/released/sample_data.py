"""Generate the data and the base models of the samples. Each function gets their folder, and the release's code.

Data without a held-out split have what the releases have split differently: copies, and a column of groups.
"""

import random
import shutil
from pathlib import Path

import kaldiio
import numpy as np
import torch
from conftest import python_with_pytorch
from PIL import Image
from support import dialogues, pretrained
from support.chats import SPACED
from support.whisper import save_whisper, write_corpus

from released import jobs

TINTS = {"dusk": "purple", "meadow": "green"}
SIZES = {"hidden_size": 4, "intermediate_size": 4, "num_attention_heads": 1, "initializer_range": 0.5}


def tinted_noise(chance: random.Random, tint: str, size: tuple[int, int]) -> Image.Image:
    noise = Image.frombytes("RGB", (8, 6), chance.randbytes(144)).resize(size)
    return Image.blend(noise, Image.new("RGB", size, tint), 0.2)


def write_images(folder: Path, _source: Path) -> None:
    chance = random.Random(1)
    for split, count in {"train": 6, "val": 3}.items():
        for name, tint in TINTS.items():
            path = folder / "images" / split / name
            path.mkdir(parents=True)
            for index in range(count):
                tinted_noise(chance, tint, (64, 48)).save(path / f"{index}.jpg")


def write_photos(folder: Path, _source: Path) -> None:
    """Class folders in which each image has a copy, and a table that numbers them."""
    chance = random.Random(2)
    rows = ["file,label,patient_id"]
    for number, (name, tint) in enumerate(TINTS.items()):
        (folder / "photos" / name).mkdir(parents=True)
        images = [tinted_noise(chance, tint, (8, 6)) for _ in range(10)]
        for index, image in enumerate(2 * images):
            image.save(folder / "photos" / name / f"{index}.png")
            rows.append(f"{name}/{index}.png,{number},p{index % 5}")
    (folder / "photos/labels.csv").write_text("\n".join(rows) + "\n")


def write_text(folder: Path, _source: Path) -> None:
    chance = random.Random(1)
    (folder / "text").mkdir()
    pieces = ["rain ", "falls ", "on ", "roofs ", "and ", "rivers ", "\n", "\n\n", "  "]  # tokens can span lines
    for split, count in {"train": 1500, "valid": 200}.items():
        (folder / "text" / f"{split}.txt").write_text("".join(chance.choices(pieces, k=count)))


def write_vowels(folder: Path, _source: Path) -> None:
    save_whisper(folder / "whisper", width=4)
    write_corpus(folder / "vowels", speakers=("ann", "cy"), suffix="ogg")


def write_chats(folder: Path, _source: Path) -> None:
    """The template has a space before each answer, which only later releases train."""
    tokenizer = dialogues.save_tokenizer(folder, SPACED)
    (folder / "tokenizer").rename(folder / "base")
    torch.manual_seed(0)
    tokens = {"vocab_size": len(tokenizer), "bos_token_id": 0, "eos_token_id": 1, "pad_token_id": None}
    config = pretrained.config_of("llama", **SIZES, **tokens, num_key_value_heads=1)
    dialogues.transformers.AutoModelForCausalLM.from_config(config).save_pretrained(folder / "base")
    records = [{"prompt": f"{n}+1", "completion": f"is {n + 1}", "user_id": n % 10} for n in range(30)]
    dialogues.write(folder / "chats.jsonl", 2 * records)


def write_reviews(folder: Path, _source: Path) -> None:
    torch.manual_seed(0)
    pretrained.save_encoder(folder / "encoder", **SIZES, max_position_embeddings=32)
    records = pretrained.labelled(["good", "bad"], texts=20)
    dialogues.write(folder / "reviews.jsonl", [record | {"user_id": n % 10} for n, record in enumerate(records)])


def write_speech(folder: Path, source: Path) -> None:
    """The release prepares Kaldi's features."""
    chance = np.random.default_rng(0)
    for part, count in {"train": 6, "valid": 2}.items():
        path = folder / "kaldi" / part
        path.mkdir(parents=True)
        states = {f"{part}-{index}": chance.integers(3, size=20, dtype=np.int32) for index in range(count)}
        frames = {name: np.float32(chance.normal(each[:, None], size=(20, 2))) for name, each in states.items()}
        kaldiio.save_ark(str(path / "feats.ark"), frames, scp=str(path / "feats.scp"))
        kaldiio.save_ark(str(path / "pdf.ark"), states)
        (path / "utt2spk").write_text("".join(f"{name} {part}\n" for name in states))
    prepare = [python_with_pytorch(), str(source / "benchmarks/asr/prepare.py"), "kaldi"]
    jobs.run(source, folder, [*prepare, "--train=kaldi/train", "--heldout=kaldi/valid", "--output=speech"])
    shutil.rmtree(folder / "kaldi")


WRITERS = {  # by the `data_dir` that they write
    "images": write_images,
    "photos": write_photos,
    "text": write_text,
    "vowels": write_vowels,
    "chats.jsonl": write_chats,
    "reviews.jsonl": write_reviews,
    "speech": write_speech,
}
