"""Decides which worker of pytest-xdist runs a test, and when. conftest.py installs this scheduler.

A test with the mark `alone` disturbs the servers that all workers share, so no other test may run beside it.
pytest-xdist calls a worker a node.
"""

from xdist.scheduler import LoadScheduling


class AloneLastScheduling(LoadScheduling):
    """Hands out the tests one by one. Those of the group `alone` go to the last worker, after the others have ended.

    conftest.py sorts this group to the end of the collection.
    """

    def add_node_collection(self, node, collection, group_names=None):
        assert group_names is not None, "the workers name the groups of their tests only with --dist=loadgroup"
        self._groups = group_names
        super().add_node_collection(node, collection, group_names)

    def schedule(self):
        if self.collection is None:
            if not self._check_nodes_have_same_collection():
                return
            self.collection = next(iter(self.node2collection.values()))
            self.pending[:] = range(len(self.collection))
        for node in self.nodes:
            self.check_schedule(node)

    def check_schedule(self, node, duration=0):
        # A worker starts a test only when it knows its next one, or that there is none.
        while self.pending and not node.shutting_down and len(self.node2pending[node]) < 2:
            others = [other for other in self.nodes if other is not node]
            next_test_runs_alone = self._groups[self.pending[0]] == "alone"
            if not next_test_runs_alone or not others:
                self._send_tests(node, 1)
            elif all(other.shutting_down for other in others):
                # This is the last worker. `remove_node` schedules again when one of the others has ended.
                return
            else:
                node.shutdown()
        if not self.pending:
            node.shutdown()

    def remove_node(self, node):
        crashed_test = super().remove_node(node)
        if self.collection is not None:
            self.schedule()
        return crashed_test
