# The key was revoked.
faults:
- fault: {type: refuse, status: 401, reason: authError, message: "Invalid Credentials"}
