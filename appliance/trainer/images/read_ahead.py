"""Calls a function in threads, ahead of the use of its results."""

from collections import deque
from collections.abc import Callable, Generator, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import TypeVar

_T = TypeVar("_T")


def read_ahead(
    read: Callable[[int], _T], indices: Iterable[int], *, threads: int, ahead: int
) -> Generator[_T, None, None]:
    """Yield ``read(index)`` for each index in order, and raise an exception only when its turn comes.

    At most ``ahead`` further results are held in memory. Closing the generator ends the threads.
    """
    pool = ThreadPoolExecutor(max_workers=threads, thread_name_prefix="decode")
    pending: deque[Future[_T]] = deque()
    try:
        for index in indices:
            pending.append(pool.submit(read, index))
            if len(pending) > ahead:
                yield pending.popleft().result()
        while pending:
            yield pending.popleft().result()
    finally:
        # The garbage collector may close the generator in one of the pool's threads, which can't wait for itself.
        pool.shutdown(wait=False, cancel_futures=True)
