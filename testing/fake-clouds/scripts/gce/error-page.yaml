# A load balancer in front of the API answers with an HTML page.
faults:
- times: 1
  fault: {type: page, status: 502}
