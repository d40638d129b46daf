"""`topology: auto` in recipes: a run chooses once, a resume keeps the choice, and a new run chooses again."""

import pytest
import torch
import yaml
from conftest import REPOSITORY

from horovod_dpsgd.job.placement import Placement
from horovod_dpsgd.training.config import command_recipe, topology_choice

LARGE = torch.nn.Linear(1000, 1000, device="meta")
TWO_HOSTS = (0, 0, 1, 1)
SGD = "--set optimizer=sgd"
PAIRS = ("matching", "none", None)
QUARTERS = ("hierarchical", 4, None)
HOSTS = ("matching", 32, 2)


def read(words, program="cv"):
    return command_recipe.recipe_of(words.split(), REPOSITORY / "benchmarks" / program / "recipes")


def started(words, node_of=TWO_HOSTS, program="cv"):
    recipe = read(words, program)
    topology_choice.settle(recipe, LARGE, node_of)
    return recipe


def choice(recipe):
    return recipe.topology, recipe.compression, recipe.ranks_per_learner


def in_format_18(keys):
    stored = {key: value for key, value in keys.items() if key not in ("auto_choice", "auto_hosts")} | {"format": 18}
    if keys["diagnostics"]:
        return stored | {"topology": "hierarchical", "compression": 4, "auto_keys": ["compression"]}
    return stored | {"compression": 16} if keys["compression"] == 32 else stored


def run_on(hosts, folder, words, fits, keeps_learners=True):
    """Starts or resumes a run whose link `fits` a compression. `hosts` has the letter of each rank's host."""
    placement = Placement(0, tuple(sorted(set(hosts)).index(name) for name in hosts), tuple(hosts))
    recipe = read(f"{words} --output {folder} --resume auto")
    topology_choice.fit_to_hosts(recipe, placement.node_of)
    topology_choice.reopen_on_other_hosts(recipe, placement, keeps_learners)
    topology_choice.settle(recipe, LARGE, placement.node_of)
    if topology_choice.depends_on_link(recipe, placement):
        topology_choice.take_compression(recipe, fits if fits == "none" else float(fits), placement.node_of)
    topology_choice.conclude(recipe, placement)
    (folder / "config.yaml").write_text(recipe.text())
    return choice(recipe)


def test_only_the_recipes_for_ones_own_data_choose():
    paths = (REPOSITORY / "benchmarks").glob("*/recipes/*.yaml")
    choosing = {path.stem for path in paths if read(f"--recipe {path}").auto_topology}
    tuning = {f"fine-tune-{name}" for name in ("photos", "resnet", "encoder", "gpt2", "chat", "full", "whisper")}
    assert choosing == tuning | {"speech-phones", "mnist-default", "text-cpu"}


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("", HOSTS),
        ("--set ranks_per_learner=1", ("matching", "none", 1)),
        ("--set optimizer=lamb", HOSTS),
        ("--set slow_momentum=true", HOSTS),
        ("--diagnostics", PAIRS),
        (SGD, QUARTERS),
        (f"{SGD} --set compression=6", ("hierarchical", 6, None)),
        (f"{SGD} --set compression=64", ("doubling", 64, None)),
        ("--set compression=bfloat16", ("matching", "bfloat16", 2)),
        ("--set outer_lr=0.7 --set mix_after_update=true", ("matching", "none", 2)),
        ("--topology matching", PAIRS),
        ("--set compression=64", ("matching", 64, 2)),
        ("--set ranks_per_learner=host", ("matching", 32, "host")),
        ("--set mix_moments=true", PAIRS),
        ("--algo adpsgd", ("matching", "auto", None)),
        ("--algo ssgd", PAIRS),
    ],
)
def test_other_options_may_rule_the_choice_out(options, expected):
    assert choice(started(f"--recipe fine-tune-resnet {options}")) == expected


@pytest.mark.parametrize(
    ("hosts", "options", "fits", "expected"),
    [
        ("ab", "", "none", PAIRS),
        ("ab", "", 32, ("matching", 32, None)),
        ("ab", SGD, 32, ("matching", 32, None)),
        ("ab", "--algo adpsgd", 32, ("matching", "auto", None)),
        ("ab", "--set mix_moments=true", 32, PAIRS),
        ("ab", "--set compression=16", 32, ("matching", 16, None)),
        ("ab", "--set compression=none", 32, PAIRS),
        ("abc", "--set compression=none", 32, PAIRS),
        ("aab", "--set compression=none", 32, PAIRS),
        ("abc", "", "none", PAIRS),
        ("abc", "", 16, ("doubling", 16, None)),
        ("abc", "--set compression=16", 7, ("doubling", 16, None)),
        ("abc", SGD, 16, ("doubling", 16, None)),
        ("aab", "", 16, ("doubling", 16, None)),
        ("aaaabb", "", 32, ("doubling", 32, 2)),
        ("aaabb", "", 32, ("doubling", 32, None)),
        ("aaabb", SGD, 32, ("hierarchical", 32, None)),
        ("aabb", SGD, 32, ("hierarchical", 32, None)),
    ],
)
def test_any_hosts_fit_their_compression_and_resume_with_it(tmp_path, hosts, options, fits, expected):
    command = f"--recipe fine-tune-resnet {options}"
    assert run_on(hosts, tmp_path, command, fits) == expected
    assert run_on(hosts, tmp_path, command, 256) == run_on(hosts, tmp_path, "", 256) == expected


@pytest.mark.parametrize("first_hosts", ["aa", "ab"])
@pytest.mark.parametrize(
    ("first", "expected"),
    [
        ("--recipe fine-tune-resnet", ("doubling", 32, None)),
        ("--recipe fine-tune-resnet --set compression=none", PAIRS),
        ("--recipe {run}/own.yaml", PAIRS),
    ],
)
@pytest.mark.parametrize(
    ("folder", "then"),
    [
        (".", ""),
        (".", "--recipe fine-tune-resnet"),
        ("new", "--recipe {run}/config.yaml"),
        ("new", "--init-from {run}"),
    ],
)
def test_single_ranks_keep_a_named_none_on_other_hosts_and_in_later_runs(
    tmp_path, first_hosts, first, expected, folder, then
):
    built_in = REPOSITORY / "benchmarks/cv/recipes/fine-tune-resnet.yaml"
    (tmp_path / "own.yaml").write_text(built_in.read_text() + "compression: none\n")
    (tmp_path / "new").mkdir()
    assert run_on(first_hosts, tmp_path, first.format(run=tmp_path), "none") == PAIRS
    assert run_on("abcd", tmp_path / folder, then.format(run=tmp_path), 32, keeps_learners=False) == expected


@pytest.mark.parametrize("again", ["", "--recipe fine-tune-resnet"])
def test_single_ranks_choose_anew_on_other_hosts(tmp_path, again):
    assert run_on("ab", tmp_path, "--recipe fine-tune-resnet", "none") == PAIRS
    assert run_on("ac", tmp_path, again, 64) == ("matching", 64, None)
    assert run_on("abcd", tmp_path, again, 16, keeps_learners=False) == ("doubling", 16, None)
    assert choice(started(f"--recipe {tmp_path}/config.yaml", (0, 0))) == PAIRS
    assert run_on("aaaa", tmp_path, again, 16) == PAIRS
    assert run_on("abcd", tmp_path, again, 16) == ("doubling", 16, None)
    assert run_on("aabb", tmp_path, again, 32) == ("matching", 32, 2)


@pytest.mark.parametrize("hosts", ["ab", "aab"])
def test_a_run_that_has_never_measured_goes_on_as_it_began_on_hosts_with_other_names(tmp_path, hosts):
    keys = read("--recipe fine-tune-resnet").model_dump(mode="json")
    keys["format"] = 20
    keys["auto_choice"] = {"topology": "matching"}
    keys["auto_hosts"] = [f"{name}:{hosts.count(name)}" for name in "ab"]
    (tmp_path / "config.yaml").write_text(yaml.dump(keys))
    assert run_on(hosts, tmp_path, "", 64) == run_on(hosts.upper(), tmp_path, "", 64) == PAIRS
    # Such a run has not stored whether the user has named its "none"
    assert run_on("abcd", tmp_path, "", 64, keeps_learners=False) == PAIRS


def test_measured_quarters_are_measured_again_on_hosts_with_other_names(tmp_path):
    assert run_on("aabb", tmp_path, f"--recipe fine-tune-resnet {SGD}", 4) == QUARTERS
    assert run_on("ccdd", tmp_path, "", 64) == ("hierarchical", 64, None)


def test_single_ranks_keep_a_none_that_the_file_of_a_resume_names(tmp_path):
    built_in = REPOSITORY / "benchmarks/cv/recipes/fine-tune-resnet.yaml"
    (tmp_path / "own.yaml").write_text(built_in.read_text() + "compression: none\n")
    assert run_on("aa", tmp_path, "--recipe fine-tune-resnet", 32) == PAIRS
    assert run_on("ab", tmp_path, f"--recipe {tmp_path}/own.yaml", 32, keeps_learners=False) == PAIRS


@pytest.mark.parametrize("options", ["", SGD])
def test_a_named_none_stays_on_any_hosts(tmp_path, options):
    (tmp_path / "new").mkdir()
    assert run_on("aabb", tmp_path, f"--recipe fine-tune-resnet --set compression=none {options}", 32)[1] == "none"
    assert run_on("ab", tmp_path / "new", f"--recipe {tmp_path}/config.yaml", 32) == PAIRS


def test_frozen_weights_do_not_count():
    recipe = read("--recipe fine-tune-resnet")
    topology_choice.settle(recipe, torch.nn.Linear(1000, 1000, device="meta").requires_grad_(False), TWO_HOSTS)
    assert choice(recipe) == PAIRS


@pytest.mark.parametrize("again", ["", "--recipe fine-tune-resnet", "--topology auto"])
@pytest.mark.parametrize(
    ("options", "node_of"), [("", TWO_HOSTS), ("", (0, 0, 0, 0)), ("--topology matching", TWO_HOSTS)]
)
def test_a_resume_keeps_what_the_run_has(tmp_path, options, node_of, again):
    stored = started(f"--recipe fine-tune-resnet {options}", node_of)
    (tmp_path / "config.yaml").write_text(stored.text())
    assert choice(read(f"{again} --output {tmp_path} --resume")) == choice(stored)


@pytest.mark.parametrize(("sizes", "ranks"), [((4, 4), 4), ((8,), 4), ((2, 2, 2, 2), 2), ((4, 3), 1)])
def test_no_learner_of_a_resumed_run_spans_two_hosts(sizes, ranks):
    recipe = started("--recipe fine-tune-resnet", (0, 1) * 4)
    topology_choice.fit_to_hosts(recipe, [host for host, size in enumerate(sizes) for _ in range(size)])
    assert recipe.ranks_per_learner == ranks


def test_a_run_of_format_15_resumes_with_its_own_choice_but_does_not_pass_it_on(tmp_path):
    keys = read("--recipe fine-tune-resnet").model_dump(mode="json", exclude={"auto_keys"})
    (tmp_path / "config.yaml").write_text(
        yaml.dump(keys | {"format": 15, "topology": "hierarchical", "compression": 4})
    )
    assert choice(read(f"--recipe fine-tune-resnet --output {tmp_path} --resume")) == QUARTERS
    assert choice(started(f"--recipe {tmp_path}/config.yaml")) == HOSTS


@pytest.mark.parametrize(("options", "compression"), [("--set compression=16", 16), ("", 64), ("", 4), (SGD, 16)])
def test_a_new_run_keeps_a_compression_that_the_user_has_given_or_edited(tmp_path, options, compression):
    stored = started(f"--recipe fine-tune-resnet {options}")
    stored.compression = float(compression)
    (tmp_path / "config.yaml").write_text(stored.text())
    assert choice(started(f"--recipe {tmp_path}/config.yaml", (0, 0))) == ("matching", compression, None)


@pytest.mark.parametrize("options", ["", SGD])
def test_an_elastic_job_resumes_a_choice_for_a_fixed_group_with_matching(tmp_path, monkeypatch, options):
    (tmp_path / "config.yaml").write_text(started(f"--recipe fine-tune-resnet {options}").text())
    monkeypatch.setattr(command_recipe, "is_elastic", lambda: True)
    assert choice(read(f"--output {tmp_path} --resume")) == PAIRS


@pytest.mark.parametrize(
    ("options", "node_of", "expected"),
    [
        ("", TWO_HOSTS, HOSTS),
        ("", (0, 0), PAIRS),
        ("--algo ssgd", TWO_HOSTS, PAIRS),
        ("--topology ring", TWO_HOSTS, ("ring", "none", None)),
    ],
)
def test_a_new_run_with_a_stored_recipe_chooses_again(tmp_path, options, node_of, expected):
    (tmp_path / "config.yaml").write_text(started("--recipe fine-tune-resnet").text())
    assert choice(started(f"--recipe {tmp_path}/config.yaml {options}", node_of)) == expected


@pytest.mark.parametrize("again", ["", "--recipe fine-tune-resnet"])
def test_host_learners_resume_with_diagnostics(tmp_path, again):
    (tmp_path / "config.yaml").write_text(started("--recipe fine-tune-resnet").text())
    assert choice(read(f"{again} --output {tmp_path} --resume --diagnostics")) == HOSTS
    assert choice(started(f"{again} --init-from {tmp_path} --diagnostics")) == PAIRS


@pytest.mark.parametrize(
    ("options", "edits", "expected"),
    [
        ("", {"topology": "ring"}, ("ring", "none", None)),
        ("", {"topology": "hierarchical", "compression": 8}, ("hierarchical", 8, None)),
        (SGD, {"topology": "matching"}, PAIRS),
        ("", {"ranks_per_learner": 1}, ("matching", "none", 1)),
        ("", {"ranks_per_learner": "host"}, ("matching", 32, "host")),
        ("", {"auto_topology": False, "compression": 16}, ("matching", 16, 4)),
        ("", {}, HOSTS),
        ("--diagnostics", {"diagnostics": False}, HOSTS),
    ],
)
@pytest.mark.parametrize("is_of_format_18", [False, True])
def test_an_edited_recipe_starts_a_run_and_resumes_it(tmp_path, options, edits, expected, is_of_format_18):
    keys = started(f"--recipe fine-tune-resnet {options}", (0, 1) * 4).model_dump(mode="json")
    if is_of_format_18:
        keys = in_format_18(keys)
    (tmp_path / "config.yaml").write_text(yaml.dump(keys | edits))
    command = f"--recipe {tmp_path}/config.yaml --output {tmp_path}/new --resume auto"
    new = started(command)
    (tmp_path / "new").mkdir()
    (tmp_path / "new/config.yaml").write_text(new.text())
    assert choice(new) == choice(read(command)) == expected


@pytest.mark.parametrize("again", ["", "--recipe fine-tune-resnet"])
def test_only_other_hosts_make_a_run_choose_again_until_the_user_pins_its_compression(tmp_path, again):
    assert run_on("aaaa", tmp_path, "--recipe fine-tune-resnet", 7) == PAIRS
    assert run_on("aabb", tmp_path, again, 64) == ("matching", 64, 2)
    assert run_on("bbaa", tmp_path, again, 7) == ("matching", 64, 2)
    assert run_on("aacc", tmp_path, again, 7) == ("matching", 7, 2)
    assert run_on("abcdefgh" * 4, tmp_path, again, 16, keeps_learners=False) == ("doubling", 16, 4)
    assert run_on("bcdefghi" * 4, tmp_path, again, 256) == ("doubling", 256, 4)
    assert run_on("aabb", tmp_path, f"{again} --set compression=256", 7, keeps_learners=False) == ("matching", 256, 2)
    assert run_on("ccdd", tmp_path, again, 7) == ("matching", 256, 2)


@pytest.mark.parametrize("again", ["", "--recipe fine-tune-resnet"])
def test_a_resume_that_names_its_topology_chooses_nothing(tmp_path, again):
    assert run_on("aaaa", tmp_path, "--recipe fine-tune-resnet", 7) == PAIRS
    assert run_on("aabb", tmp_path, f"{again} --topology matching", 7) == PAIRS
    assert run_on("aabb", tmp_path, again, 7) == PAIRS


@pytest.mark.parametrize("node_of", [TWO_HOSTS, (0, 0, 1, 1, 2, 2)])
def test_a_resume_may_name_its_topology_after_a_job_that_failed_in_its_first_step(tmp_path, node_of):
    (tmp_path / "config.yaml").write_text(started("--recipe fine-tune-resnet", node_of).text())
    assert run_on("aabbcc", tmp_path, "--topology matching", 7) == HOSTS
    assert run_on("aabbcc", tmp_path, "", 7) == HOSTS
    assert choice(started(f"--init-from {tmp_path}")) == HOSTS


def test_a_resume_that_names_its_topology_leaves_the_choice_open_for_new_runs(tmp_path):
    assert run_on("aabb", tmp_path, "--recipe fine-tune-resnet", 32) == HOSTS
    assert run_on("aaaabbbb", tmp_path, "--topology matching", 7, keeps_learners=False) == HOSTS
    assert choice(started(f"--init-from {tmp_path}", (0,))) == PAIRS


@pytest.mark.parametrize("options", ["", SGD])
def test_a_copy_of_a_recipe_of_format_18_chooses_again_without_its_number(tmp_path, options):
    keys = in_format_18(started(f"--recipe fine-tune-resnet {options}").model_dump(mode="json"))
    del keys["format"]
    (tmp_path / "mine.yaml").write_text(yaml.dump(keys))
    assert choice(started(f"--recipe {tmp_path}/mine.yaml", (0, 0))) == PAIRS


@pytest.mark.parametrize("options", ["", SGD, "--topology ring"])
def test_any_resume_takes_a_compression_and_later_ones_keep_it(tmp_path, options):
    command = f"--recipe fine-tune-resnet {options}"
    topology, _, ranks = run_on("aabb", tmp_path, command, 7)
    assert run_on("aabb", tmp_path, f"{command} --set compression=40", 7) == (topology, 40, ranks)
    assert run_on("ccdd", tmp_path, command, 7) == (topology, 40, ranks)


@pytest.mark.parametrize(("keeps_learners", "compression"), [(True, 16), (False, 64)])
def test_a_run_of_format_18_chooses_again_only_with_other_learners(tmp_path, keeps_learners, compression):
    keys = in_format_18(started("--recipe fine-tune-resnet").model_dump(mode="json"))
    (tmp_path / "config.yaml").write_text(yaml.dump(keys))
    assert run_on("aabb", tmp_path, "", 64, keeps_learners) == ("matching", compression, 2)
    assert run_on("ccdd", tmp_path, "", 7) == ("matching", 16 if keeps_learners else 7, 2)
