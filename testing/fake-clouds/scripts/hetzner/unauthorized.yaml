# The token was revoked.
faults:
- fault: {type: refuse, status: 401, reason: unauthorized, message: "the token you are using is invalid"}
