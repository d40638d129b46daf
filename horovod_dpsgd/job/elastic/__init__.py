"""Jobs whose learners come and go (docs/elastic.md). Each module builds on those before it:

options      what a learner is told by its environment
background   the event loop, and the workers for large transfers
malformed    check what a peer has sent
connection   bytes over TCP, in the clear or by TLS
tls          the settings of TLS, and this process's certificate
handshake    prove the secret, start TLS, and exchange greetings
status       the command that asks a job who is there; it and the modules above need no PyTorch
link         messages over a connection
peer         another learner: what it says of itself, and the messages to and from it
events       joins, losses and saves as JSON lines
mesh         find the other learners, and admit them
network      heartbeats, messages and waiting
swap         send a tensor to some learners, and get theirs unless they die
mean         the mean of all that train, also if some die in it
state        a state dict as a message
health       notice weights that have gone bad
lifecycle    who writes the result; the quorum; the end of the job
membership   take a place; begin a job, or take over the state of one that runs
learners     the interface of a fixed group
ranks        a learner of several processes, of which one is the member of the job
"""
