# The spec of each ProxySite, by its name.
sites:
  partner.example: {maxRequestsPerSecond: 5}
