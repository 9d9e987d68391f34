# Crawler workers that scale from a queue in Redis, down to zero, and the pool of proxies that follows them.
# See docs/scale/autoscaler.md. Build the worker's image as described below, apply this file in the namespace `crawlers`, and then add URLs:
#
#   kubectl exec -n crawlers deploy/crawler-queue -c redis -- redis-cli rpush crawler:waiting https://shop.example.com/
#   kubectl exec -n crawlers deploy/crawler-queue -c redis -- redis-cli incr crawler:added
#
# Prometheus must scrape the exporter, and give its series the labels `namespace` and `app` of the pod.
---
# This Redis has neither a volume nor a password. If you have your own, keep only the exporter.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: crawler-queue
spec:
  strategy: {type: Recreate}
  selector:
    matchLabels: {app: crawler-queue}
  template:
    metadata:
      labels: {app: crawler-queue}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "9121"}
    spec:
      # In the image of Redis, this user owns the folder /data.
      securityContext: {runAsNonRoot: true, runAsUser: 999, seccompProfile: {type: RuntimeDefault}}
      containers:
      - name: redis
        image: redis:7.0-alpine
        securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
      - name: exporter
        image: oliver006/redis_exporter:v1.45.0
        # Redis deletes a list when it becomes empty. With this flag, the exporter then reports the length 0.
        # With --check-keys and a pattern, the series would disappear, which looks like an outage.
        args: ["--check-single-keys=crawler:waiting,crawler:running,crawler:added"]
        ports:
        - {name: metrics, containerPort: 9121}
        securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
---
apiVersion: v1
kind: Service
metadata:
  name: crawler-queue
spec:
  selector: {app: crawler-queue}
  ports:
  - port: 6379
---
apiVersion: autoscale.example.com/v1alpha1
kind: MetricProfile
metadata:
  name: redis-queue
spec:
  source: main
  kind: Backlog
  unit: items/s
  query: max(redis_key_size{namespace="{{namespace}}", key="{{name}}:waiting"})
  inFlightQuery: max(redis_key_size{namespace="{{namespace}}", key="{{name}}:running"})
  # The counter has no series until the first item is added. If nobody counts, the workers follow only the queue's length.
  # The range must be at least four scrape intervals. Prometheus scrapes once a minute by default.
  arrivalQuery: max(rate(redis_key_value{namespace="{{namespace}}", key="{{name}}:added"}[4m])) or vector(0)
  clearSeconds: 120
  # These two tell an empty queue from missing data. Without them, no worker is removed.
  freshness:
    query: max(timestamp(redis_key_size{namespace="{{namespace}}", key="{{name}}:waiting"}))
    maxAgeSeconds: 120
  coverage:
    query: max(redis_up{namespace="{{namespace}}", app="{{name}}-queue"})
    minimum: 1
  allowedNamespaces:
    names: [crawlers]
---
apiVersion: autoscale.example.com/v1alpha1
kind: AutoScaler
metadata:
  name: crawler
spec:
  targetRef: {name: crawler}
  minReplicas: 0
  # Change this together with maxReplicas of crawler-proxies below. On one site, only the pool's maxReplicas times its
  # maxLeasesPerTarget workers get a proxy, and the others wait.
  maxReplicas: 10
  metrics:
  - name: pages
    type: Prometheus
    metricProfileRef: redis-queue
    # A worker fetches one page at a time, and needs ten seconds for it.
    inFlightPerReplica: 1
    targetPerReplica: "0.1"
    maxAgeSeconds: 120
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: crawler
spec:
  selector:
    matchLabels: {app: crawler}
  template:
    metadata:
      labels: {app: crawler}
    spec:
      serviceAccountName: crawler
      # Kubernetes may remove a busy pod and keep an idle one. So this must be longer than the slowest item.
      terminationGracePeriodSeconds: 300
      securityContext: {runAsNonRoot: true, runAsUser: 65532, seccompProfile: {type: RuntimeDefault}}
      containers:
      - name: worker
        # Build this image in a clone of the repository, from this Dockerfile:
        #   FROM python:3.13-alpine
        #   COPY clients/python /client
        #   RUN pip install '/client[requests]'
        image: registry.example.com/crawler
        securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
        env:
        - {name: QUEUE, value: "crawler-queue:6379"}
        # Replace this with your crawler. Like this one, it should finish its item after SIGTERM. If a worker is killed, its item
        # stays in crawler:running and keeps a replica, until you move it back with: lmove crawler:running crawler:waiting left left
        command:
        - python3
        - -uc
        - |
          import os, signal, socket, time
          from crawl_leases import ApiUnreachable, NoProxyAvailable
          from crawl_leases.requests import LeaseSession

          def redis(*words):
              with socket.create_connection(os.environ["QUEUE"].split(":")) as server:
                  parts = [b"$%d\r\n%s\r\n" % (len(word), word) for word in map(str.encode, words)]
                  server.sendall(b"*%d\r\n" % len(parts) + b"".join(parts))
                  reply = server.makefile("rb")
                  head = reply.readline()
                  if head[:1] == b"$" and int(head[1:]) > 0:
                      return reply.read(int(head[1:])).decode()

          def is_temporary(error):
              if isinstance(error, NoProxyAvailable):
                  return not error.causes.keys() & {"SiteBlocked", "TargetNotAllowed"}
              return isinstance(error, ApiUnreachable)

          stop_signals = []
          signal.signal(signal.SIGTERM, lambda number, _: stop_signals.append(number))
          # The session keeps to the rate of each site, and repeats refused requests.
          with LeaseSession("crawler", wait=120) as session:
              while not stop_signals:
                  url = redis("BLMOVE", "crawler:waiting", "crawler:running", "LEFT", "RIGHT", "1")
                  if not url:
                      continue
                  try:
                      page = session.get(url, timeout=120)
                      page.raise_for_status()
                      print("fetched", url, len(page.content))
                  except Exception as error:
                      print(url, error)
                      if is_temporary(error):
                          redis("RPUSH", "crawler:waiting", url)
                          time.sleep(1)
                      else:
                          redis("RPUSH", "crawler:failed", url)
                  redis("LREM", "crawler:running", "1", url)
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: crawler
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: crawler
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: crawl-leaser}
subjects:
- {kind: ServiceAccount, name: crawler}
---
# Replace the template with one for your cloud. For the login that each lease gets, see docs/fleet/logins.md.
apiVersion: crawl.example.com/v1alpha1
kind: ProxyPool
metadata:
  name: crawler
spec:
  # Each worker gets an exit of its own. If your site has a ceiling, or limits all addresses together, set this to 4, which saves
  # three of four machines. On a site that limits each address, workers that share an exit get fewer pages.
  maxLeasesPerTarget: 1
  template:
    spec:
      provider: local
      maxLeases: 4
      # At a real cloud, you can leave this out.
      auth: {generate: true, perLease: true}
---
apiVersion: autoscale.example.com/v1alpha1
kind: AutoScaler
metadata:
  name: crawler-proxies
spec:
  targetRef: {apiVersion: crawl.example.com/v1alpha1, kind: ProxyPool, name: crawler}
  minReplicas: 0
  # With maxLeasesPerTarget: 1, the pool needs a proxy for each worker, so this equals the workers' maxReplicas.
  maxReplicas: 10
  metrics:
  - {name: leases, type: LeaseDemand, poolRef: {name: crawler}, targetPerReplica: 4}
