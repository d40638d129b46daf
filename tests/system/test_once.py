from horovod_dpsgd.system.once import Once


def test_a_message_is_shown_once_for_each_subject_up_to_the_limit():
    shown = []
    once = Once(lambda message, *arguments: shown.append(message % arguments), limit=3)
    once("step %d", 1)
    once("step %d", 2)
    for host in "aabc":
        once("host %s", host, subject=host)
    assert shown == ["step 1", "host a", "host b"]
