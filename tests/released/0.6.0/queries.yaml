# PromQL queries, and their results in a further state:
#   batch: as full, but the holder has sent one batch. It renews both bound leases and a missing one, and reports a success.
- query: sum(apiserver_batch_items_total{resource="proxyleases"})
  results: {batch: 4, full: 0}
- query: sum(apiserver_batch_items_total{resource="proxyleases", subresource="renew", code="201"})
  results: {batch: 2, full: 0}
- query: sum(apiserver_batch_items_total{resource="proxyleases", subresource="renew", code="404"})
  results: {batch: 1}
- query: sum(apiserver_batch_items_total{resource="proxyleases", subresource="report", code="201"})
  results: {batch: 1, full: 0}
- query: sum(apiserver_batch_items_total{resource="proxyleases", code=~"5.."})
  results: {batch: 0, full: 0}
