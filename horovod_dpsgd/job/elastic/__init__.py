"""Jobs whose learners come and go (docs/elastic.md). Each module builds on those before it:

timeouts     the limits of the protocol, with their reasons
options      a learner's options, from environment variables
records      what the launcher and its learners tell each other
background   the event loop, and the workers for large transfers
malformed    check what a peer has sent
connection   bytes over TCP, in the clear or by TLS
tls          the settings of TLS, and this process's certificate
handshake    prove the secret, start TLS, and exchange greetings
status       the command that lists a job's learners; it and the modules above need no PyTorch
link         messages over a connection
peer         another learner: its status, and the messages to and from it
events       joins, losses and saves as JSON lines
monitoring   a learner's pace, and the report of the status command
mesh         find the other learners, and admit them
network      heartbeats, messages and waiting
probes       whether links would carry a transfer in time
swap         send a tensor to some learners, and get theirs unless they die
writer       who is the first learner, and whether it has written the result
mean         the mean over all training learners, even if some die meanwhile
state        a state dict as a message
health       whether a learner's weights are good, outdated or diverged
count        the step of an asynchronous job, from the batches of all learners
lifecycle    the quorum, and the end of the job
membership   take a place; start a job, or fetch the state of a running one
mailbox      small messages of the runtime checks and of the rescaler
ranks        the processes of a learner, of which one is the member of the job
shared_memory  the all-reduces and broadcasts among these processes in each step
learners     the interface of a fixed group
"""
