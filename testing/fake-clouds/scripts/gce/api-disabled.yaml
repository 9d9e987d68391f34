# The Compute Engine API is not enabled in the project.
faults:
- fault:
    type: refuse
    status: 403
    reason: accessNotConfigured
    message: "Compute Engine API has not been used in project 1 before or it is disabled."
