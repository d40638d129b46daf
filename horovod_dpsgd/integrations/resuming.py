"""Resume each learner from its own optimizer state, which frameworks do not save: they write only learner 0's."""

from collections.abc import Mapping, Sequence
from typing import Any

from horovod_dpsgd import upgrade
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.script.optimizer import DecentralizedOptimizer
from horovod_dpsgd.script.state.state_sync import DECENTRALIZED, LearnerName
from horovod_dpsgd.script.warnings import log


def run_of(state: Mapping[str, Any]) -> str:
    """Return the name of the run that has saved an optimizer's state. A plain or an older state has none: ""."""
    return str(state.get(DECENTRALIZED, {}).get("progress", {}).get("run", ""))


def own_run(optimizers: Sequence[DecentralizedOptimizer]) -> str:
    """Return the name that the checkpoints of these optimizers have, or "" if there are none."""
    return str(optimizers[0].participant.state_sync.progress.run or "") if optimizers else ""


def needs_own(optimizers: Sequence[DecentralizedOptimizer], rank: int) -> bool:
    """Return whether a rank looks for its own file. Rank 0 does only if the checkpoint came from another disk."""
    loaded = [optimizer.participant.state_sync.loaded for optimizer in optimizers]
    return rank > 0 or any(each.saved_by != each.name for each in loaded)


def load_own(
    optimizers: Sequence[DecentralizedOptimizer],
    states: Sequence[dict[str, Any]] | None,
    ranks: Learners | None = None,
) -> None:
    """Load the states that this rank has saved, if all ranks have theirs. The checkpoint's own must be loaded before.

    Some are lacking if the number of learners or the topology has changed, or if a host was replaced or has other ranks
    now. All learners then resume from the state that rank 0 has loaded.

    Args:
        states: The contents of this rank's file, if it has one.
        ranks: All ranks, if all make this call.
    """
    upgraded = list(map(upgrade.optimizer_state, states)) if states else [{} for _ in optimizers]
    for optimizer, state in zip(optimizers, upgraded, strict=True):
        state_sync = optimizer.participant.state_sync
        loaded = state_sync.loaded
        saved = state.get(DECENTRALIZED, {})
        # A file of another step or run is left from an earlier checkpoint of the same name
        is_own = state_sync.saver_of(saved) == loaded.name and saved["step"] == loaded.step
        is_own = is_own and run_of(state) in ("", own_run([optimizer]))
        answer = (is_own or loaded.saved_by == loaded.name, loaded.saved_by)
        has_own, saved_by = zip(*(ranks.gather(answer, "resuming") if ranks else [answer]), strict=True)
        if not all(has_own):
            state_sync.follow_first(saved_by[0])  # each disk's checkpoint may have the state of another learner
            first = LearnerName.parse(saved_by[0])
            has_other_learners = state_sync.algorithm.replica.counterparts.size > 1
            if ranks and ranks.rank == 0 and first and first.rank > 0 and has_other_learners:
                log.warning("warning: this checkpoint came from another host, so all resume from one learner's state")
        elif is_own:
            optimizer.load_state_dict(state)
        if ranks:  # before the first backward pass, which the ranks of a learner may share
            optimizer.participant.take_loaded_options()
