# The API does not answer.
faults:
- {fault: {type: hang}}
