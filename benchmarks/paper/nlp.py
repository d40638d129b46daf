"""The paper's language experiments: Figures 1c and 3, Table 5. How short can each algorithm's warm-up be? And how much
does that depend on two things that the paper does not say: the initial gains of LayerNorms, and whether Adam's moments
are mixed?

At the paper's scale: WikiText-103 and a transformer of 50 million weights on 16 GPUs. At CPU scale: novels, a small
transformer, and 16 learners on any number of cores.
"""

from collections.abc import Iterator
from functools import partial

from benchmarks.paper import tables
from benchmarks.paper.cells import DPSGD, Net, by_warmup, dpsgd, settings, with_noise
from benchmarks.paper.experiment import Experiment, Outcomes
from benchmarks.paper.tables import LOSS

NOVELS = Net("small transformer, novels", "nlp", "novels-cpu")
WIKITEXT = Net("transformer, WikiText-103", "nlp", "wikitext103")
# With the initial gains that the recipes do not have
NOVELS_DRAWN = Net(
    f"{NOVELS.label}, gains drawn", "nlp", "novels-cpu", settings("model_options.layer_norm_init=normal")
)
WIKITEXT_ONES = Net(f"{WIKITEXT.label}, gains 1", "nlp", "wikitext103", settings("model_options.layer_norm_init=ones"))
WARMUPS = (250, 100, 75, 50, 25, 15)
WARMUPS_CPU = (100, 50, 25, 10, 5)
MOMENTS = (DPSGD, dpsgd("DPSGD, moments mixed", "mix_moments=true", style="dpsgd-mixed-moments"))
NOISY = with_noise(1e-4, 1e-3, 1e-2, 0.1)
SWEEP_REPORT = partial(tables.sweep_report, LOSS, "warm-up")


def _in_one_panel(outcomes: Outcomes) -> Iterator[str]:
    runs = [run for group in outcomes.runs.values() for run in group]
    yield tables.results_table(outcomes, LOSS)
    yield outcomes.shown(LOSS.over_steps({outcomes.nets[0].label: runs}), "held-out loss")


EXPERIMENTS = [
    Experiment(
        "figure-1c",
        "nlp",
        "40 min",
        "language: SSGD, SSGD*, DPSGD where SSGD collapses",
        partial(tables.best_noise, LOSS),
        cpu=by_warmup([NOVELS], [25], NOISY),
        paper=by_warmup([WIKITEXT], [75], NOISY),
    ),
    Experiment(
        "figure-3",
        "nlp",
        "20 min",
        "language: loss at short warm-ups",
        _in_one_panel,
        cpu=by_warmup([NOVELS], [25]) + by_warmup([NOVELS], [10], [DPSGD]),
        paper=by_warmup([WIKITEXT], [75]) + by_warmup([WIKITEXT], [25], [DPSGD]),
    ),
    Experiment(
        "table-5",
        "nlp",
        "1 h",
        "language: length of warm-up",
        SWEEP_REPORT,
        cpu=by_warmup([NOVELS], WARMUPS_CPU),
        paper=by_warmup([WIKITEXT], WARMUPS),
    ),
    Experiment(
        "layer-norm-init",
        "nlp",
        "1.5 h",
        "language: warm-up, LayerNorm gains drawn or 1",
        SWEEP_REPORT,
        cpu=by_warmup([NOVELS, NOVELS_DRAWN], WARMUPS_CPU),
        paper=by_warmup([WIKITEXT, WIKITEXT_ONES], WARMUPS),
    ),
    # Where SSGD fails, down to where, at the paper's scale, DPSGD fails too
    Experiment(
        "mixed-moments",
        "nlp",
        "20 min",
        "language: DPSGD, Adam's moments local or mixed",
        SWEEP_REPORT,
        cpu=by_warmup([NOVELS], (25, 10, 5), MOMENTS),
        paper=by_warmup([WIKITEXT], (75, 25, 15), MOMENTS),
    ),
]
