# The create is carried out, but its answer is lost.
faults:
- op: create
  times: 1
  fault: {type: lostReply}
