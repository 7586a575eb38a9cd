"""Batches whose writes are applied exactly once.

A Batch in a session has only writes, and in a spread keyspace only keys of one hash slot. So a
batch is sent as its runs of reads and of writes, in order. A run of writes that a spread keyspace
refuses is sent again as one Batch for each slot.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import groupby

import grpc

from ._cluster import Cluster
from ._consistency import Consistency, read_options
from ._placement import hash_slot
from ._status import is_busy, is_node_failure, refusal
from ._values import encode
from .errors import Applied, BatchFailed, LarderError, OutcomeUnknown
from .operations import Operation, Result, is_read, method_of, operation_message, result_in
from .v1 import cache_pb2 as pb

_CODES = {code.value[0]: code.name for code in grpc.StatusCode}
# The most that a node accepts in one request.
_MAX_OPERATIONS = 1024
_MAX_BYTES = 4 << 20


class Batch:
    def __init__(
        self,
        cluster: Cluster,
        keyspace: str,
        operations: Sequence[Operation],
        consistency: Consistency,
        deadline: float,
    ) -> None:
        self._cluster, self._operations = cluster, operations
        self._read_options = read_options(consistency)
        self._messages = [operation_message(operation, keyspace) for operation in operations]
        self._results: list[Result] = [None] * len(operations)
        self._deadline = deadline

    async def execute(self) -> list[Result]:
        for reads, run in groupby(range(len(self._operations)), self._is_read):
            for indexes in self._requests(run):
                await (self._read if reads else self._write)(indexes)
        errors = [result for result in self._results if isinstance(result, LarderError)]
        if not errors:
            return self._results
        first = errors[0]
        message = f"{len(errors)} of {len(self._results)} operations failed, the first: {first}"
        failure = BatchFailed(message, first.reason, first.code, self._applied())
        failure.results = self._results
        raise failure

    def _requests(self, run: Iterable[int]) -> Iterator[list[int]]:
        """Splits a run into the parts that fit into one request."""
        indexes: list[int] = []
        size, has_value = 0, False
        for index in run:
            more, returns = self._messages[index].ByteSize(), _returns_value(self._messages[index])
            is_full = len(indexes) == _MAX_OPERATIONS or size + more > _MAX_BYTES
            if indexes and (is_full or (has_value and returns)):
                yield indexes
                indexes, size, has_value = [], 0, False
            indexes.append(index)
            size, has_value = size + more, has_value or returns
        yield indexes

    def _is_read(self, index: int) -> bool:
        return is_read(self._messages[index])

    def _applied(self) -> Applied:
        outcomes = {
            result.applied if isinstance(result, LarderError) else Applied.YES
            for index, result in enumerate(self._results)
            if not self._is_read(index)
        }
        return next((a for a in (Applied.UNKNOWN, Applied.YES) if a in outcomes), Applied.NO)

    def _request(self, indexes: list[int]) -> pb.BatchRequest:
        return pb.BatchRequest(operations=[self._messages[index] for index in indexes])

    async def _read(self, indexes: list[int]) -> None:
        read, request = self._cluster.read, self._request(indexes)
        try:
            self._record(indexes, await read("Batch", request, self._read_options, self._deadline))
        except LarderError as error:
            self._fail(indexes, error)
            return
        for index in indexes:
            result = self._results[index]
            # The value did not fit into the response, or a node failed midway.
            if isinstance(result, LarderError) and (is_busy(result) or is_node_failure(result)):
                message = self._messages[index]
                alone = getattr(message, message.WhichOneof("operation"))
                try:
                    reply = await read(method_of(alone), alone, self._read_options, self._deadline)
                    self._results[index] = self._operations[index].result(reply)
                except LarderError as error:
                    self._results[index] = error

    async def _write(self, indexes: list[int]) -> None:
        try:
            request = self._request(indexes)
            response = await self._cluster.write("Batch", request, self._deadline)
        except LarderError as error:
            slots = defaultdict(list)
            for index in indexes:
                slots[hash_slot(encode(self._operations[index].key))].append(index)
            if error.reason == "CROSS_SLOT" and len(slots) > 1:
                await self._cluster.runtime.gather(
                    [partial(self._write, slot) for slot in slots.values()]
                )
            else:
                self._fail(indexes, error)
        else:
            self._record(indexes, response)

    def _fail(self, indexes: list[int], error: LarderError) -> None:
        for index in indexes:
            self._results[index] = error

    def _record(self, indexes: list[int], response: pb.BatchResponse) -> None:
        for index, result in zip(indexes, response.results, strict=True):
            if result.HasField("error"):
                self._results[index] = _error(result.error)
            else:
                self._results[index] = result_in(self._operations[index], result)


def _returns_value(write: pb.BatchOperation) -> bool:
    """A session keeps at most one value for a request."""
    return bool(write.HasField("take") or write.touch.return_value)


def _error(error: pb.BatchError) -> LarderError:
    code = _CODES.get(error.code, "UNKNOWN")
    if error.reason in ("OUTCOME_UNKNOWN", "STORAGE"):
        return OutcomeUnknown(error.message, error.reason, code, Applied.UNKNOWN)
    return refusal(error.message, error.reason, code, Applied.NO)
