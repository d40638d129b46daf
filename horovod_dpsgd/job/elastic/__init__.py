"""Jobs whose learners come and go (docs/elastic.md). Each module builds on those before it:

    options      what a learner is told by its environment
    link         messages over one TCP connection
    peer         another learner: what it says of itself, and the messages to and from it
    network      a link to every learner that lives
    swap         send a tensor to some learners, and get theirs unless they die
    state        a state dict as a message
    membership   take a place; begin a job, or take over the state of one that runs
    learners     the interface of a fixed group
"""
