"""The results and sequence numbers of recent requests, by which the state machine applies each request at most once."""

from msgspec import Struct

from appliance.common.ids import NodeName, RequestId

MAX_RESULTS = 1000
"""The number of recent requests whose results are retained, for deduplication."""


class RequestHistory(Struct):
    """The requests that the state machine has applied.

    Attributes:
        results: for each recent request, the reason for its rejection, or an empty string if it succeeded.
        sequence_numbers: for each recent request that has a sequence number, its site and that number.
        evicted_numbers: for each site, the highest sequence number among its requests whose results have been evicted.
    """

    results: dict[RequestId, str] = {}
    sequence_numbers: dict[RequestId, tuple[NodeName, int]] = {}
    evicted_numbers: dict[NodeName, int] = {}

    def copy(self) -> "RequestHistory":
        """Return an independent copy."""
        return RequestHistory(
            results=dict(self.results),
            sequence_numbers=dict(self.sequence_numbers),
            evicted_numbers=dict(self.evicted_numbers),
        )

    def is_replay(self, request: RequestId, by: NodeName, number: int) -> bool:
        """Return whether a request has been applied before, or is older than the retained results."""
        if request in self.results:
            return True
        highest_evicted = self.evicted_numbers.get(by, 0)
        return 0 < number <= highest_evicted  # 0 stands for a request without a sequence number

    def result_of(self, request: RequestId, by: NodeName) -> str | None:
        """Return the rejection of a site's signed request: empty if it succeeded, and None if it has no result."""
        if request not in self.sequence_numbers:
            return None

        signer, _ = self.sequence_numbers[request]
        if signer != by:
            return None  # another site has used the same id
        return self.results.get(request)

    def next_sequence_number(self, node: NodeName) -> int:
        """Return the sequence number for a site's next request."""
        numbers = (number for site, number in self.sequence_numbers.values() if site == node)
        highest_evicted = self.evicted_numbers.get(node, 0)
        return max(numbers, default=highest_evicted) + 1

    def record(self, request: RequestId, rejection: str) -> None:
        """Record a request's result, and evict the oldest one if there are too many."""
        self.results[request] = rejection
        if len(self.results) <= MAX_RESULTS:
            return

        oldest = next(iter(self.results))
        del self.results[oldest]
        if oldest in self.sequence_numbers:
            site, number = self.sequence_numbers.pop(oldest)
            self.evicted_numbers[site] = max(number, self.evicted_numbers.get(site, 0))
