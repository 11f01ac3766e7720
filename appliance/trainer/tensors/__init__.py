"""Operations on batches and network outputs, on which ``Task`` is built."""
