# The token lacks a permission.
faults:
- fault: {type: refuse, status: 403, reason: forbidden, message: "insufficient permissions for this request"}
