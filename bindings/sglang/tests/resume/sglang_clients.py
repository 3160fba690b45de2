"""The official clients, for SGLang."""

import clients


class Clients(clients.Clients):
    def _choices(self, route, watch, **options):
        """SGLang gives each choice an id of its own, and the usage that of the choice that has ended last."""
        answer = super()._choices(route, watch, **options)
        return answer | {"ids": None} if len(answer["events"]) > 2 else answer
