# Every call and every state change is slow.
settings: {bootMilliseconds: 2000, stopMilliseconds: 2000}
faults:
- {fault: {type: delay, milliseconds: 300}}
