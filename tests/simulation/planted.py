"""Bugs of one line, which show that the simulation can fail.

python -m tests.simulation 0-299 --plant halved_weights --exitfirst
"""

import importlib
import inspect
from operator import attrgetter
from types import CodeType
from typing import NamedTuple


class Bug(NamedTuple):
    """In the package's `function`, `new` replaces `old`. That breaks `invariant` in `scenario`."""

    function: str
    old: str
    new: str
    invariant: str
    scenario: str

    def plant(self):
        module, name = self.function.split(":")
        function = inspect.unwrap(attrgetter(name)(importlib.import_module(f"horovod_dpsgd.{module}")))
        code, source = function.__code__, inspect.getsource(function)
        assert source.count(self.old) == 1, f"{self.function} has changed: it must contain {self.old!r} once"
        changed = inspect.getsource(inspect.getmodule(function)).replace(source, source.replace(self.old, self.new))
        compiled = compile(changed, code.co_filename, "exec")
        codes = {(each.co_name, each.co_firstlineno): each for each in _nested(compiled)}
        function.__code__ = codes[code.co_name, code.co_firstlineno]


def _nested(code):
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant
            yield from _nested(constant)


BUGS = {
    "halved_weights": Bug(
        "gossip.transports.elastic:ElasticExchange._mix_arrived",
        "if self._partner_weights:",
        "if self._partner_weights or not [p.data.div_(2) for p in self.parameters.parameters]:",
        "weights_are_only_averaged",
        "a_learner_trains_on_if_its_partner_dies_in_the_exchange",
    ),
    "lost_registered_state": Bug(
        "script.elastic.run:ElasticRun.load_part",
        "self.load_registered(state)",
        "pass",
        "registered_state_follows_the_job",
        "a_newcomer_with_old_weights_catches_up",
    ),
    "lost_progress": Bug(
        "script.elastic.run:ElasticRun.load_part",
        'self.progress.load_state_dict(state["progress"])',
        "pass",
        "replacements_are_whole",
        "a_newcomer_with_old_weights_catches_up",
    ),
    "retry_with_half_a_mean": Bug(
        "job.elastic.mean:mean",
        "call.tensor = flatten()",
        "pass",
        "means_are_right",
        "a_mean_is_repeated_without_a_learner_that_dies_in_it",
    ),
    "broken_weights_in_the_mean": Bug(
        "job.elastic.mean:_Call._average_exactly",
        "in self.counted",
        "in self.members",
        "means_are_right",
        "a_diverged_learner_is_left_out_of_the_mean",
    ),
    "one_sided_average": Bug(
        "gossip.async_pairs.pair_protocol:PairProtocol._answer",
        "self._correct(header, message, payload)",
        "pass",
        "batches_count_once",
        "an_asynchronous_job_without_faults_restarts_nobody",
    ),
    "forgotten_answer": Bug(
        "gossip.async_pairs.elastic_pairs:PairLinks._dispatch",
        "answer if may_repeat else NOTHING",
        "NOTHING",
        "batches_count_once",
        "an_answer_that_a_reset_has_lost_is_sent_again",
    ),
    "forgotten_batches": Bug(
        "job.elastic.count:BatchCount.hear",
        "map(max,",
        "map(min,",
        "job_ends",
        "an_asynchronous_job_without_faults_restarts_nobody",
    ),
    "oldest_checkpoint": Bug(
        "job.elastic.membership:Membership._why_not_begin",
        "-status.step",
        "status.step",
        "jobs_resume_from_the_newest_checkpoint",
        "a_job_resumes_from_the_newest_of_its_disks",
    ),
    "stale_newcomer": Bug(
        "script.elastic.joining:Joining._is_worth_refreshing",
        "missed_steps > tolerated",
        "False",
        "joining_sets_nothing_back",
        "a_newcomer_with_old_weights_catches_up",
    ),
    "success_without_a_writer": Bug(
        "job.elastic.lifecycle:Lifecycle._finish",
        "return LOST_WRITER",
        "return None",
        "success_means_saved",
        "a_lost_block_after_the_final_checkpoint_is_repeated_alone",
    ),
    "trusted_writer": Bug(
        "job.elastic.writer:WriterRole.wait_for_confirmation",
        "return not self._pending and not self._lacks_final_save()",
        "return True",
        "success_means_saved",
        "a_lost_last_block_is_repeated_from_the_checkpoint_before_it",
    ),
    "ignored_majority": Bug(
        "job.elastic.writer:WriterRole.decide",
        "None if self._is_outranked(outsiders) else choose_writer(self._members, absent, self._quorum)",
        "choose_writer(self._members)",
        "one_writer",
        "the_majority_writes_if_the_first_learner_has_averaged_alone",
    ),
    "mean_before_the_answer": Bug(
        "gossip.async_pairs.elastic_pairs:PairLinks.settle",
        "self._wait_for_answers()",
        "pass",
        "batches_count_once",
        "a_late_answer_is_part_of_the_mean",
    ),
    "forgotten_hosts": Bug(
        "job.elastic.network:Network._discover_peers",
        ", *self._absent_hosts()",
        "",
        "healthy_hosts_train",
        "hosts_return_in_any_order_when_that_of_meet_is_gone",
    ),
    "no_partner": Bug(
        "gossip.async_pairs.elastic_pairs:PairLinks.publish",
        "self._due_partner = partner",
        "pass",
        "learners_mix",
        "an_asynchronous_job_without_faults_restarts_nobody",
    ),
    "hasty_steps": Bug(
        "job.elastic.count:BatchCount.add_batch",
        "+= 1",
        "+= 2",
        "final_model_is_trained",
        "an_asynchronous_job_without_faults_restarts_nobody",
    ),
    "slow_steps": Bug(
        "job.elastic.count:BatchCount.add_batch",
        "// len(counts)",
        "// (len(counts) + 1)",
        "steps_count_batches",
        "an_asynchronous_job_without_faults_restarts_nobody",
    ),
    "step_goes_back": Bug(
        "script.elastic.run:ElasticRun.end_step",
        "super().end_step()",
        "super().end_step(); self.progress.own_steps == 3 and self.algorithm.go_on(1)",
        "steps_never_go_back",
        "a_job_without_faults_restarts_nobody",
    ),
    "data_from_the_start": Bug(
        "script.reader:Reader._seek",
        "self.positions.own",
        "0",
        "data_is_read_on",
        "a_job_resumes_from_the_newest_of_its_disks",
    ),
    "deleted_checkpoint": Bug(
        "script.checkpoints.folder:CheckpointFolder.save_local",
        'self.path.glob(f".{prefix}*")',
        "older",
        "checkpoints_never_go_back",
        "a_job_resumes_from_the_newest_of_its_disks",
    ),
    "skipped_checkpoint": Bug(
        "script.checkpoints.checkpoint:Checkpoint._save_if_due",
        "asked or is_periodic",
        "asked",
        "checkpoints_are_saved_when_due",
        "a_job_without_faults_restarts_nobody",
    ),
    "mean_is_kept": Bug(
        "algorithms.averaging:restored",
        "t.copy_(saved)",
        "pass",
        "blocks_average_and_restore",
        "a_job_without_faults_restarts_nobody",
    ),
    "only_the_first_counts": Bug(
        "job.elastic.learners:ElasticLearners._mean_of_places",
        "status.has_good_weights",
        "status.is_first",
        "means_leave_nobody_out",
        "a_job_without_faults_restarts_nobody",
    ),
    "dropped_updates": Bug(
        "script.elastic.run:ElasticRun.prepare_step",
        "not self._enter()",
        "self._enter()",
        "learners_keep_their_training",
        "a_job_without_faults_restarts_nobody",
    ),
    "endless_idling": Bug(
        "algorithms.decentralized:Decentralized._update",
        "update and self.idle_updates:",
        "update and self.idle_updates <= 0:",
        "training_finds_the_optimum",
        "an_asynchronous_job_without_faults_restarts_nobody",
    ),
    "forgotten_reunion": Bug(
        "gossip.async_pairs.elastic_pairs:PairLinks.judge_reunion",
        "self._network.found_ahead",
        "{}",
        "bad_weights_stay_out",
        "a_learner_that_has_returned_does_not_write_if_it_is_left_alone_in_the_last_mean",
    ),
    "unequal_shares": Bug(
        "job.elastic.swap:Swap.wait",
        "if self.shares:",
        "if False:",
        "batches_count_once",
        "a_ring_keeps_the_sum_while_its_learners_disagree_on_who_trains",
    ),
    "subtracted_average": Bug(
        "gossip.async_pairs.pair_protocol:PairProtocol._correct",
        "0.5",
        "-0.5",
        "averaging_sets_nothing_back",
        "an_asynchronous_job_without_faults_restarts_nobody",
    ),
}
