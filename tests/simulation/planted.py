"""For each invariant a bug that breaks it. They show that the simulation can fail."""

import torch

from horovod_dpsgd.gossip.async_pairs.elastic_pairs import PairLinks
from horovod_dpsgd.job.elastic import mean, writer
from horovod_dpsgd.job.elastic.lifecycle import Lifecycle
from horovod_dpsgd.job.elastic.mesh import Discovery
from horovod_dpsgd.script.elastic.run import ElasticRun
from horovod_dpsgd.script.step.participant import Participant


def never_announce_success():
    Lifecycle._decide_outcome = lambda *_: None


def trust_the_writer():
    writer.WriterRole.wait_for_confirmation = lambda _: True


def ignore_the_majority():
    writer.choose_writer = lambda members, *_: min(members).place


def keep_the_own_piece():
    def average_exactly(call, all_to_all, real=mean._Call._average_exactly):
        before = call.tensor.clone()
        real(call, all_to_all)
        call.tensor[:1] = before[:1]

    mean._Call._average_exactly = average_exactly


def average_before_exchanges_are_finished():
    PairLinks._wait_for_answers = lambda _: None
    PairLinks.settle = lambda links: setattr(links, "_is_paused", True)


def lose_count_of_steps():
    def end_step(participant, *arguments, real=Participant.end_step, **keywords):
        real(participant, *arguments, **keywords)
        if participant.usage.steps == 3:
            participant.algorithm.go_on(participant.algorithm.step - 2)

    Participant.end_step = end_step


def join_with_the_initial_weights():
    def load_part(run, state, *arguments, real=ElasticRun.load_part, **keywords):
        weights = run.algorithm.parameters.parameters
        before = [p.detach().clone() for p in weights]
        real(run, state, *arguments, **keywords)
        torch._foreach_copy_([p.detach() for p in weights], before)

    ElasticRun.load_part = load_part


def call_only_the_hosts_of_meet():
    Discovery._absent_hosts = lambda _: []


# By invariant: the bug, and a job in which it shows
BUGS = {
    "job_ends": (never_announce_success, "a_reset_at_the_end_fails_nobody"),
    "success_means_saved": (trust_the_writer, "a_lost_last_block_is_repeated_from_the_checkpoint_before_it"),
    "one_writer": (ignore_the_majority, "the_majority_writes_if_the_first_learner_has_averaged_alone"),
    "equal_means": (keep_the_own_piece, "a_reset_at_the_end_fails_nobody"),
    "batches_count_once": (average_before_exchanges_are_finished, "a_late_answer_is_part_of_the_mean"),
    "nothing_goes_back": (lose_count_of_steps, "a_reset_at_the_end_fails_nobody"),
    "joining_sets_nothing_back": (join_with_the_initial_weights, "a_newcomer_with_old_weights_catches_up"),
    "healthy_hosts_train": (call_only_the_hosts_of_meet, "hosts_return_in_any_order_when_that_of_meet_is_gone"),
}
