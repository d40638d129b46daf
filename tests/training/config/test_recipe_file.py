"""Recipe files: what people write and type gives the recipe that they mean, or one line."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
import yaml
from conftest import REPOSITORY
from hypothesis import given, settings
from hypothesis import strategies as st
from support.sample_recipes import BASE, error_line, load, load_text

from horovod_dpsgd.errors import RecipeError
from horovod_dpsgd.topology import TOPOLOGIES
from horovod_dpsgd.training.config import recipe_file
from horovod_dpsgd.training.config.from_recipe import make_schedule
from horovod_dpsgd.training.config.recipe import Recipe

RECIPE_FILES = sorted(REPOSITORY.glob("benchmarks/*/recipes/*.yaml"))


fuzz = settings(max_examples=50, deadline=None, derandomize=True)


def test_a_missing_recipe_is_answered_with_those_that_are_there(tmp_path):
    load(tmp_path, BASE)
    line = error_line(recipe_file.load, "alexnet", tmp_path, {})
    assert "'alexnet'" in line and "some" in line
    assert "nowhere.yaml" in error_line(recipe_file.load, str(tmp_path / "nowhere.yaml"), tmp_path, {})
    (tmp_path / "folder.yaml").mkdir()
    assert "folder.yaml" in error_line(recipe_file.load, str(tmp_path / "folder.yaml"), tmp_path, {})


@pytest.mark.parametrize("text", ["", "# nothing\n", "- lr\n- 1\n", "mnist", "12"])
def test_a_file_without_keys_is_named(folder, text):
    assert "some.yaml" in error_line(load_text, folder, text)


@pytest.mark.parametrize(
    "text",
    [
        "lr: [1,\nmodel: }",
        "a: b: c",
        "\tlr: 1",
        "lr: *nowhere",
        "--- 1\n--- 2",
        "? [1]\n: 2",
        "a: !!python/name:os",
    ],
)
def test_a_file_that_is_not_yaml_is_named(folder, text):
    assert "some.yaml is not YAML" in error_line(load_text, folder, text)


def test_a_file_that_is_not_text_is_named(folder):
    (folder / "some.yaml").write_bytes(b"lr: 1\ntask: \xff\xfe\x00")
    assert "some.yaml is not UTF-8 text in line 2" in error_line(recipe_file.load, "some", folder, {})


@pytest.mark.parametrize("text", ["lr: !!timestamp 2020-99-99", "lr: !!int fast", "lr: 0x_", "lr: " + "[" * 1000])
def test_what_makes_pyyaml_stumble_is_not_yaml_either(folder, text):
    assert "some.yaml is not YAML" in error_line(load_text, folder, text)


def test_overrides_beat_the_file(folder):
    recipe = load(folder, BASE | {"seed": 3, "momentum": 0.9}, seed=4, topology="ring", momentum=0.0)
    assert recipe == Recipe(**(BASE | {"seed": 4, "topology": "ring", "momentum": 0.0}))


def test_a_recipe_is_found_by_name_and_by_path(folder):
    assert load(folder, BASE) == recipe_file.load(str(folder / "some.yaml"), Path("/nowhere"), {}) == Recipe(**BASE)


@pytest.mark.parametrize("path", RECIPE_FILES, ids=lambda path: "/".join(path.parts[-3::2]))
def test_recipe_files_load_and_come_back(path, tmp_path, monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    recipe = recipe_file.load(path.stem, path.parent, {})
    assert recipe == recipe_file.load(str(path), tmp_path, {})
    (tmp_path / "config.yaml").write_text(recipe.text())
    assert recipe_file.load(str(tmp_path / "config.yaml"), tmp_path, {}) == recipe


def test_a_length_given_later_is_the_whole_length(folder):
    assert load(folder, BASE | {"epochs": 3, "max_steps": 50}, epochs=100.0).max_steps is None
    assert load(folder, BASE | {"epochs": 3, "max_steps": 50}, max_steps=7).epochs is None
    both = load(folder, BASE, epochs=2.0, max_steps=7)
    assert (both.epochs, both.max_steps) == (2.0, 7)


SCALED = {key: value for key, value in BASE.items() if key != "lr"} | {"base_lr": 0.1, "base_batch_size": 256}


def test_a_rate_that_is_not_given_is_scaled_linearly_with_the_batch(folder):
    assert load(folder, SCALED | {"batch_size": 8192}).lr == pytest.approx(3.2)
    assert load(folder, SCALED, batch_size=256).lr == 0.1
    assert load(folder, SCALED | {"batch_size": 8192}, lr=0.5).lr == 0.5


@pytest.mark.parametrize("scale", ["16x", "16", 16])
def test_a_rate_is_a_multiple_of_the_base_rate(folder, scale):
    assert load(folder, SCALED | {"batch_size": 8192, "lr_scale": scale}).lr == pytest.approx(1.6)
    assert load(folder, SCALED | {"lr": 9.0}, lr_scale=scale).lr == pytest.approx(1.6)  # the file's rate is dropped
    assert load(folder, SCALED | {"lr_scale": scale}, lr=9.0).lr == 9.0


@pytest.mark.parametrize(
    ("keys", "words"),
    [
        ({"lr": 1.0, "lr_scale": "4x"}, "lr and lr_scale exclude each other"),
        ({"lr_scale": "fast"}, "lr_scale: 'fast'"),
        ({"lr_scale": "-4x"}, "lr"),
        ({"lr_scale": "4x", "base_lr": None}, "base_lr, which lr_scale multiplies"),
        ({"base_lr": None}, "lr must be given, or base_lr"),
        ({"base_batch_size": None}, "base_batch_size"),
        ({"base_lr": "much"}, "base_lr"),
    ],
)
def test_a_rate_that_does_not_follow_is_named(folder, keys, words):
    assert words in error_line(load, folder, SCALED | keys)


def test_a_rate_of_the_file_that_was_scaled_goes_with_the_batch(folder):
    """The config.yaml of a run has both the learning rate and the rule that it follows from."""
    again = yaml.safe_load(load(folder, SCALED | {"batch_size": 512}).text())
    assert load(folder, again).lr == pytest.approx(0.2)
    assert load(folder, again, batch_size=1024).lr == pytest.approx(0.4)
    assert load(folder, again | {"lr": 0.3}, batch_size=1024).lr == 0.3
    assert load(folder, BASE, batch_size=200).lr == BASE["lr"]


def test_a_warmup_that_is_given_is_the_whole_warmup(folder):
    by_epochs, by_steps = BASE | {"warmup_epochs": 5}, BASE | {"warmup": 10}
    assert load(folder, by_epochs, warmup=0).warmup_steps(6000) == 0
    assert load(folder, by_epochs, warmup=7).warmup_steps(6000) == 7
    assert load(folder, by_steps, warmup_epochs=1).warmup_steps(6000) == 60


def test_synthetic_data_have_a_rate_of_their_own(folder):
    recipe = BASE | {"synthetic_lr": 0.05}
    assert load(folder, recipe).lr == BASE["lr"]
    assert load(folder, recipe, synthetic=True).lr == 0.05
    assert load(folder, recipe, synthetic=True, lr=0.2).lr == 0.2


def test_a_smaller_rate_than_the_recipes_warmup_starts_from_is_held(folder):
    """With --batch-size 16, for example, linear scaling gives a rate below the start of the recipe's warm-up."""
    recipe = BASE | {"warmup_epochs": 5, "warmup_from": 0.1}
    assert load(folder, recipe, lr=0.05).warmup_from == 0.05
    assert load(folder, recipe, lr=0.5).warmup_from == 0.1
    assert "above lr" in error_line(load, folder, recipe, lr=0.05, warmup_from=0.1)


def test_settings_on_the_command_line_equal_the_same_lines_in_the_file(folder):
    words = [
        "momentum=0.9",
        "decay=steps",
        "decay_epochs=[30, 60]",
        "model_options.hidden=[5]",
        "model_options.x=a=b",
        "model_options.y=[1.5e3, .5E1]",
        "lr=1e-3",
    ]
    file = BASE | {"model_options": {"hidden": [50, 50], "kept": True}}
    options = {"hidden": [5], "kept": True, "x": "a=b", "y": [1500.0, 5.0]}
    same = {"lr": 0.001, "momentum": 0.9, "decay": "steps", "decay_epochs": [30, 60], "model_options": options}
    assert load(folder, file, **recipe_file.parse_settings(words)) == Recipe(**(BASE | same))


def test_settings_of_one_mapping_add_up(folder):
    for words in (["data_options.a=1", "data_options={b: 2}"], ["data_options={a: 1}", "data_options.b = 2"]):
        assert load(folder, BASE, **recipe_file.parse_settings(words)).data_options == {"a": 1, "b": 2}


@pytest.mark.parametrize("key", ["batch-size", "batchsize", "Batch_Size"])
def test_an_unknown_key_is_answered_with_the_nearest(folder, key):
    assert f"unknown key '{key}' (batch_size?)" in error_line(load, folder, BASE | {key: 3})


@pytest.mark.parametrize("key", ["LR", "learning_rate"])
def test_a_rate_under_another_name_is_named(folder, key):
    without = {name: value for name, value in BASE.items() if name != "lr"}
    line = error_line(load, folder, without | {key: 0.1}, batch_size=100)
    assert f": unknown key '{key}'" in line and "some.yaml: lr: Field required" in line


@pytest.mark.parametrize("word", ["momentum", "momentum:0.9", "", "sede=3", "=3", "lr.peak=3", "lr=fast"])
def test_a_wrong_setting_is_named(folder, word):
    line = error_line(lambda: load(folder, BASE, **recipe_file.parse_settings([word])))
    assert word.split("=")[0].split(".")[0] in line


@pytest.mark.parametrize("words", [["lr=["], ["lr=!!int fast"], ["lr=1", "lr.peak=2"]])
def test_a_setting_that_cannot_be_read_is_named(words):
    assert "lr" in error_line(recipe_file.parse_settings, words)


def test_a_setting_can_take_back_what_the_file_says(folder):
    recipe = load(folder, BASE, **recipe_file.parse_settings(["max_steps=null", "epochs=100"]))
    assert recipe.max_steps is None


def test_a_key_is_given_once(folder):
    text = "task: mnist\nmodel: mlp\nlr: 0.1\nbatch_size: 8\nmax_steps: 5\n"
    assert "some.yaml is not YAML in line 6: lr is given twice" in error_line(load_text, folder, text + "lr: 0.2\n")
    inside = text + "model_options:\n  hidden: [5]\n  hidden: [6]\n"
    assert "line 8: hidden is given twice" in error_line(load_text, folder, inside)
    merged = text + "model_options: &a {x: 1}\ndata_options:\n  <<: *a\n  x: 2\n"
    assert load_text(folder, merged).data_options == {"x": 2}


@pytest.mark.parametrize("typed", ["2024", "1:4", "yes", "007", "1.50", "1e3", "2024-01-31", "'0x1F'", "~/a"])
@pytest.mark.parametrize("place", ["in the file", "on the command line"])
def test_text_is_what_was_typed(folder, typed, place):
    text = yaml.safe_dump(BASE)
    if place == "in the file":
        recipe = load_text(folder, f"{text}data_dir: {typed}  # a folder\n")
    else:
        recipe = load_text(folder, text, **recipe_file.parse_settings([f"data_dir={typed}"]))
    assert str(recipe.data_dir) == typed.strip("'").replace("~", str(Path.home()))
    (folder / "saved.yaml").write_text(recipe.text())
    assert recipe_file.load("saved", folder, {}) == recipe


def test_true_is_no_number(folder):
    text = yaml.safe_dump(BASE)
    line = error_line(load_text, folder, text + "warmup: yes\n")
    assert line.endswith("some.yaml, line 7: warmup: a number is expected (given: True)")
    assert "eval_every" in error_line(lambda: load(folder, BASE, **recipe_file.parse_settings(["eval_every=true"])))
    assert load_text(folder, text + "checkpoint_every: no\n").checkpoint_every == 0


def test_values_may_stand_between_tabs(folder):
    text = "".join(f"{key}:\t{value}\t# as found\n" for key, value in BASE.items())
    assert load_text(folder, f"{text}model_options:\t\n  hidden: [5]\t\n\t# end\n").model_options == {"hidden": [5]}


@pytest.mark.parametrize("name", ["recipe", "recipe.yaml.txt"])
def test_a_recipe_may_have_another_suffix(folder, tmp_path, name):
    (tmp_path / name).write_text(yaml.safe_dump(BASE))
    assert recipe_file.load(str(tmp_path / name), folder, {}) == Recipe(**BASE)


def test_a_slow_learner_needs_no_quotes(folder):
    text = yaml.safe_dump(BASE) + "slow_learner: 1:4\nseed: 010\nsynthetic: yes\ndata_dir:\n"
    recipe = load_text(folder, text)
    assert recipe.slow_rank_and_factor == (1, 4.0)
    assert (recipe.seed, recipe.synthetic, recipe.data_dir) == (10, True, None)


def test_options_are_read_as_they_look(folder):
    text = yaml.safe_dump(BASE) + "data_options: {a: 1:4, b: 2024-01-31, c: 1_000, d: 0x10, e: 1e-3, f: .5, g: off}\n"
    expected = {"a": "1:4", "b": "2024-01-31", "c": 1000, "d": 16, "e": 0.001, "f": 0.5, "g": False}
    assert load_text(folder, text).data_options == expected


def test_a_written_recipe_has_the_same_values_for_us_and_for_pyyaml(folder):
    options = {"texts": ["1:4", "no", "08", "010", "0o17", "1e-3", "2024-01-31", "="], "numbers": [1e-5, 10, False]}
    text = load(folder, BASE, data_options=options).text()
    assert load_text(folder, text).data_options == yaml.safe_load(text)["data_options"] == options


@pytest.mark.parametrize(("encoding", "name"), [("utf-8-sig", "a.YAML"), ("utf-16", "b.Yml")])
def test_a_recipe_may_be_saved_on_windows(tmp_path, encoding, name):
    (tmp_path / name).write_bytes(yaml.safe_dump(BASE).replace("\n", "\r\n").encode(encoding))
    assert recipe_file.load(str(tmp_path / name), Path("/nowhere"), {}) == Recipe(**BASE)


def test_a_wrong_value_is_named_with_its_line(folder):
    text = "task: mnist\nmodel: mlp\nlr: 0,1\nbatch_size: 8\nmax_steps: 5\n"
    assert "some.yaml, line 3: lr: " in (line := error_line(load_text, folder, text)) and "(given: '0,1')" in line
    assert error_line(load_text, folder, text, lr="1,0").startswith("lr: ")


def test_options_of_a_model_go_with_it(folder):
    file = BASE | {"model_options": {"hidden": [50, 50]}}
    assert load(folder, file, model="mlp").model_options == {"hidden": [50, 50]}
    assert load(folder, file, model="other").model_options == {}
    changed = recipe_file.parse_settings(["model=other", "model_options.width=2"])
    assert load(folder, file, **changed).model_options == {"width": 2}


def test_another_model_stays_pretrained_and_gets_its_own_tokenizer(folder):
    tuning = {"pretrained": True, "lora_rank": 4}
    file = BASE | {"model_options": tuning | {"n_layer": 2}, "data_options": {"tokenizer": "mlp's", "block_size": 8}}
    other = load(folder, file, model="other")
    assert (other.model_options, other.data_options) == (tuning, {"block_size": 8})
    assert load(folder, file, model="other", data_options={"tokenizer": "x"}).data_options["tokenizer"] == "x"
    assert load(folder, file, model="other", model_options={"pretrained": False}).data_options == file["data_options"]


def test_another_model_keeps_the_options_of_lora_but_not_a_users_of_the_same_name(folder):
    def kept(model, **options):
        return load(folder, BASE | {"model": model, "model_options": options}, model="other").model_options

    assert kept("hf:base", pretrained=True, lora_rank=4, lora_alpha=9)["lora_alpha"] == 9
    assert "lora_alpha" not in kept("net.py:Net", pretrained=True, lora_rank=4, lora_alpha=9)
    assert "lora_alpha" not in kept("mlp", lora_alpha=9)


def test_a_resumed_run_ignores_keys_that_a_built_in_recipe_has_gained(tmp_path):
    stored = Recipe(**BASE, data_options={"old": 1})
    gained = BASE | {"clip_norm": 2.0, "data_options": {"old": 1, "new": 2}}
    (tmp_path / "named.yaml").write_text(yaml.safe_dump(gained))
    assert recipe_file.load("named", tmp_path, {}, resumed=stored).model_dump() == stored.model_dump()
    # Changes by the user are kept, so that they are refused
    assert recipe_file.load("named", tmp_path, {"clip_norm": 3.0}, resumed=stored).clip_norm == 3
    assert recipe_file.load(str(tmp_path / "named.yaml"), tmp_path / "built-in", {}, resumed=stored).clip_norm == 2


anything = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=5) | st.sampled_from(["steps", "0:2"]),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=3) | st.integers(), inner),
    max_leaves=4,
)


some_keys = st.sampled_from(list(Recipe.model_fields)) | st.text(max_size=5) | st.integers()


@fuzz
@given(keys=st.dictionaries(some_keys, anything, max_size=6), complete=st.booleans())
def test_any_keys_give_a_recipe_or_one_line(folder, keys, complete):
    try:
        recipe = load(folder, BASE | keys if complete else keys)
    except RecipeError:
        error_line(recipe_file.load, "some", folder, {})
    else:
        assert isinstance(recipe, Recipe)


@fuzz
@given(content=st.binary(max_size=30) | st.text("ab:-[]{}&*!|>'\"%@`#?,\n \t.0é", max_size=30).map(str.encode))
def test_any_file_gives_one_line(folder, content):
    (folder / "some.yaml").write_bytes(content)
    error_line(recipe_file.load, "some", folder, {})


json_values = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.text(max_size=5),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=3), inner, max_size=3),
    max_leaves=4,
)


valid_keys = st.fixed_dictionaries(
    {
        "task": st.text(max_size=8),
        "model": st.text(max_size=8),
        "lr": st.floats(1e-8, 1e3),
        "batch_size": st.integers(1, 1000),
        "epochs": st.floats(1e-3, 500),
    },
    optional={
        "model_options": st.dictionaries(st.text(max_size=4), json_values, max_size=3),
        "data_dir": st.text(max_size=8),
        "topology": st.sampled_from(list(TOPOLOGIES)),
        "momentum": st.floats(0, 0.999),
        "max_steps": st.integers(1, 5000),
        "warmup": st.integers(0, 3000),
        "warmup_from": st.floats(0, 1e-8),
        "decay_gamma": st.floats(0.01, 1),
        "clip_norm": st.none() | st.floats(1e-3, 10),
        "seed": st.integers(0, 2**62),
    },
)


epochs = st.floats(0, 600)


decays = (
    st.sampled_from([{}, {"decay": "cosine"}])
    | st.fixed_dictionaries({"decay": st.just("steps"), "decay_epochs": st.lists(epochs, min_size=1, max_size=3)})
    | st.fixed_dictionaries({"decay": st.just("exponential"), "decay_epochs": st.lists(epochs, min_size=1, max_size=1)})
)


@fuzz
@given(keys=valid_keys, decay=decays)
def test_a_valid_recipe_comes_back_equal_and_its_rates_stay_in_bounds(folder, keys, decay):
    recipe = load(folder, {"topology": "auto"} | keys | decay)
    (folder / "saved.yaml").write_text(recipe.text())
    assert recipe_file.load("saved", folder, {}) == recipe
    steps, schedule = recipe.total_steps(1000), make_schedule(recipe, 1000)
    assert 1 <= steps <= max(1, recipe.epochs * (1000 // recipe.batch_size) + 0.5)
    highest = max(recipe.lr, recipe.warmup_from)
    for step in (0, 1, recipe.warmup - 1, recipe.warmup, steps // 2, steps - 1):
        assert -1e-12 * highest <= schedule(max(step, 0)) <= highest * (1 + 1e-12)


@pytest.mark.parametrize("name", ["nlp/fine-tune-encoder", "nlp/fine-tune-gpt2", "nlp/text-cpu", "cv/fine-tune-resnet"])
def test_a_recipe_for_own_data_sees_all_of_them_and_takes_enough_steps(name):
    program, name = name.split("/")
    recipes = REPOSITORY / "benchmarks" / program / "recipes"
    recipe = recipe_file.load(name, recipes, {})
    assert recipe.total_steps(1000 * recipe.batch_size) >= 1000
    assert recipe.total_steps(recipe.batch_size) > 2 * recipe.warmup
    for length in ("max_steps", "epochs"):
        assert recipe_file.load(name, recipes, {length: 2}).total_steps(recipe.batch_size) == 2
