# One zone does not answer.
faults:
- {zone: europe-west1-c, fault: {type: hang}}
