"""What happens inside the library, where no script can see it. Faults are aimed at the same places."""

from functools import partial
from pathlib import Path
from typing import NamedTuple

import torch

from horovod_dpsgd.gossip.async_pairs.elastic_pairs import PairLinks
from horovod_dpsgd.gossip.transports.elastic import ElasticExchange
from horovod_dpsgd.job.elastic import mean
from horovod_dpsgd.job.elastic.events import EventLog
from horovod_dpsgd.job.elastic.health import Health
from horovod_dpsgd.job.elastic.malformed import Malformed
from horovod_dpsgd.job.elastic.membership import Membership
from horovod_dpsgd.job.elastic.peer import Peer, Stage, WeightState
from horovod_dpsgd.job.elastic.writer import Candidate
from horovod_dpsgd.script.checkpoints import folder
from horovod_dpsgd.script.checkpoints.folder import CheckpointFolder
from horovod_dpsgd.script.elastic.joining import Joining
from horovod_dpsgd.script.elastic.run import ElasticRun

from .model import Reading
from .scheduler import now, sleep
from .script import WRITE_SECONDS, Script, State
from .system import current


class Update(NamedTuple):
    time: float
    script: Script


class Mean(NamedTuple):
    """One learner's result of a mean. inputs: those of the members that count. furthest: the members' highest step."""

    time: float
    script: Script
    index: tuple
    members: frozenset[Script]
    inputs: dict[Script, torch.Tensor]
    result: torch.Tensor
    furthest: int


class Saved(NamedTuple):
    """A checkpoint. state: that of its writer. batches: the count in its name."""

    time: float
    path: Path
    step: int
    batches: int
    model: Reading
    state: State
    by: Script

    @property
    def is_local(self):
        return self.path.name.startswith("learner-")


class Resume(NamedTuple):
    """A learner reads its folder. files: those that are in it. state: the one that it loads, if any."""

    script: Script
    files: list[Saved]
    state: State | None


class Handover(NamedTuple):
    """A learner takes over another's state, or a part of it. state: its own afterwards."""

    script: Script
    state: State
    has_weights: bool
    keeps_exchanges: bool


class Join(NamedTuple):
    """A learner begins to train, or trains again. ready: the steps of the learners that wait for a state."""

    time: float
    script: Script
    run: int
    step: int
    ready: list[int]


class Use(NamedTuple):
    """A learner's weights go to others. role: "partner" or "donor"."""

    time: float
    script: Script
    role: str


class LinkChange(NamedTuple):
    time: float
    script: Script
    other: Script | None
    is_up: bool


def observe(owner, name, wrapper):
    """Replace a function by `wrapper`, whose first argument is the original."""
    real = getattr(owner, name)
    setattr(owner, name, lambda *arguments, **keywords: wrapper(real, *arguments, **keywords))


def is_probe(path):
    return path.name.startswith(folder.PROBE)


class History:
    """Lists in the order of time. Creating it changes the package for good.

    updates: by the numbers of their batches. given_states: see `Witness`.
    listings: by folder, its checkpoints after each change.
    """

    def __init__(self, job):
        self._job, self._inputs, self.bytes_of_means, self.listings = job, {}, 0, {}
        self.updates, self.means, self.checkpoints, self.resumes, self.given_states = [], [], [], [], []
        self.handovers, self.joins, self.link_changes, self.uses = [], [], [], []
        observe(mean._Call, "__init__", self._begin_mean)
        observe(mean._Call, "agreeing_members", self._end_mean)
        observe(mean, "Round", self._round_of_mean)
        observe(folder, "write_state", self._write_checkpoint)
        observe(CheckpointFolder, "save", self._change_folder)
        observe(CheckpointFolder, "save_local", self._change_folder)
        observe(CheckpointFolder, "load", self._resume)
        observe(Membership, "fetch", partial(self._reach, "join"))
        observe(Membership, "hand_over", self._hand_over)
        observe(Joining, "catch_up", partial(self._reach, "catch-up"))
        observe(Health, "_change_to", self._change_weight_state)
        observe(PairLinks, "_encode", self._encode)
        observe(ElasticExchange, "_send", self._send_weights)
        observe(ElasticRun, "load_part", self._load_part)
        observe(ElasticRun, "load_weights", self._load_part)
        observe(EventLog, "write", self._write_event)
        observe(Peer, "__init__", self._open_link)
        observe(Malformed, "__init__", self._refuse_message)
        observe(Peer, "close", self._close_link)
        observe(ElasticExchange, "_wait_for_others", self._exchange)
        observe(PairLinks, "_correct", self._exchange)

    def script_of(self, born):
        placed = (script for script in self._job.scripts if script.membership)
        return next((script for script in placed if script.membership.network.status.born == born), None)

    def note_update(self, script):
        """Return the number of its batch."""
        self.updates.append(Update(now(), script))
        return len(self.updates) - 1

    # Means

    def _begin_mean(self, real, call, *arguments, **keywords):
        real(call, *arguments, **keywords)
        self._inputs[current().script, call.index] = call.tensor.clone()

    def _round_of_mean(self, real, network, kind, index, messages):
        self._job.reach("mean")
        status = network.status
        self._job.reach(f"{network.saving_what or 'script'} mean of learner {status.place} at step {status.step}")
        if any(len(message.payload) > 64 for message in messages.values()):
            self._job.reach("piece of the weights")
        round_ = real(network, kind, index, messages)
        self.bytes_of_means += sum(len(messages[place].payload) for place in round_.partners)
        return round_

    def _end_mean(self, real, call):
        members = {self.script_of(member["born"]): member for member in call.members.values()}
        if inputs := {each: self._inputs[each, call.index] for each, member in members.items() if member["counts"]}:
            furthest = max(Candidate(*member["candidate"]).step for member in members.values())
            result = call.tensor.clone()
            self.means.append(Mean(now(), current().script, call.index, frozenset(members), inputs, result, furthest))
        return real(call)

    # Checkpoints

    def _files(self, path):
        by_path = {saved.path: saved for saved in self.checkpoints}
        return [by_path[file] for file in sorted(path.glob("*.pt"))]

    def _state_in(self, checkpoint):
        return self.given_states[checkpoint["registered"][-1]["number"]]

    def _write_checkpoint(self, real, path, state, **keywords):
        if is_probe(path.parent):
            real(path, state, **keywords)
            return
        self.listings.setdefault(path.parent, []).append(self._files(path.parent))  # which is left if the writer dies
        self._job.reach("save")
        sleep(WRITE_SECONDS)
        real(path, state, **keywords)
        model, batches = Reading.of(state["model"]["ledger"], state["model"]["weights"]), int(path.stem.split("-")[-1])
        saved = Saved(now(), path, state["step"], batches, model, self._state_in(state), current().script)
        self.checkpoints.append(saved)
        self.listings[path.parent].append(self._files(path.parent))
        current().host.say(f"saves {path.name} at step {state['step']}")

    def _change_folder(self, real, folder, *arguments):
        path = real(folder, *arguments)
        if not is_probe(folder.path):
            self.listings.setdefault(folder.path, []).append(self._files(folder.path))
        return path

    def _resume(self, real, folder, *arguments):
        if is_probe(folder.path):
            return real(folder, *arguments)
        if self.updates:
            self._job.reach("resume")
        files, checkpoint = self._files(folder.path), real(folder, *arguments)
        self.resumes.append(Resume(current().script, files, checkpoint and self._state_in(checkpoint)))
        return checkpoint

    # Joining

    def _reach(self, point, real, *arguments, **keywords):
        if self.updates:
            self._job.reach(point)
        return real(*arguments, **keywords)

    def _hand_over(self, real, *arguments, **keywords):
        self.uses.append(Use(now(), current().script, "donor"))
        self._reach("handover", real, *arguments, **keywords)

    def _change_weight_state(self, real, health, state):
        real(health, state)
        if state != WeightState.GOOD:
            current().host.say(f"[{current().pid}] its weights are {state.name}")
            self._job.reach("repair")

    def _load_part(self, real, run, state, **keywords):
        real(run, state, **keywords)
        script, has_weights = current().script, "weights" in state or "optimizer" in state
        keeps_exchanges = self._job.plan.is_asynchronous and run.algorithm.exchange._is_continuing
        self.handovers.append(Handover(script, script.state(), has_weights, keeps_exchanges))

    def _write_event(self, real, log, event, status, **details):
        real(log, event, status, **details)
        if event == "joined":
            peers = (script := current().script).membership.network.peers.values()
            ready = [peer.status.step for peer in peers if peer.status.stage == Stage.READY]
            self.joins.append(Join(now(), script, status.run_id, status.step, ready))

    # Links

    def _open_link(self, real, peer, *arguments):
        real(peer, *arguments)
        self.link_changes.append(LinkChange(now(), current().script, self.script_of(peer.status.born), is_up=True))

    async def _close_link(self, real, peer):
        await real(peer)
        self.link_changes.append(LinkChange(now(), current().script, self.script_of(peer.status.born), is_up=False))

    def _refuse_message(self, real, error, *arguments):
        """No fault changes a message, so this is a bug, although the job would recover from the broken link."""
        real(error, *arguments)
        self._job.note_crash(error, repr(error))

    def _encode(self, real, *arguments):
        if message := real(*arguments):
            self.uses.append(Use(now(), current().script, "partner"))
        return message

    def _send_weights(self, real, *arguments):
        if (swap := real(*arguments)).partners:
            self.uses.append(Use(now(), current().script, "partner"))
        return swap

    def _exchange(self, real, *arguments):
        self._job.reach("exchange")
        real(*arguments)
