"""A language model is built with the shapes that its stored weights have."""

import json

import pytest

from benchmarks.common import pretrained
from benchmarks.nlp.models.own import OwnLanguageModel
from horovod_dpsgd.training import Recipe
from horovod_dpsgd.training.storage.export.model_folder import FOLDER, LOADING


def test_a_size_that_kwargs_ignore_is_not_taken_for_padding(tmp_path):
    file = tmp_path / "sized_by_kwargs.py"
    file.write_text("import torch\nmake = lambda **sizes: torch.nn.Embedding(99, sizes.get('num_classes', 99))")
    recipe = Recipe(task="text", model=f"{file}:make", lr=0.1, batch_size=2, max_steps=1)
    assert OwnLanguageModel(recipe, 20, 8).build().embedding_dim == 20

    (tmp_path / FOLDER).mkdir()
    code = "model = make_network(); outputs.drop_spare_logits(model, 20)"
    (tmp_path / FOLDER / LOADING).write_text(json.dumps({"format": 18, "folder": code, "file": code}))
    recipe.stored_run = tmp_path
    assert OwnLanguageModel(recipe, 20, 8).build().embedding_dim == 99


def test_a_model_whose_output_layer_gets_its_shape_by_tying(tmp_path):
    transformers = pytest.importorskip("transformers")
    sizes = {"vocab_size": 8, "decoder_vocab_size": 16, "d_model": 16, "decoder_layers": 0}
    transformers.MarianConfig(**sizes, pad_token_id=0, decoder_start_token_id=0).save_pretrained(tmp_path)
    weights = pretrained.saved_model("AutoModelForCausalLM", tmp_path).state_dict()
    model = pretrained.saved_language_model(tmp_path, weights)
    model.load_state_dict(weights)
    assert model.get_output_embeddings().weight is model.get_input_embeddings().weight
