"""Modular exponentiation with OpenSSL, which makes blind signatures many times faster than Python's ``pow``."""

import contextlib
import ctypes
import ctypes.util
from collections.abc import Callable, Iterator

from appliance.federation.sealed import blind_rsa

Pow = Callable[[int, int, int], int]


def _openssl_pow() -> Pow:
    """Return a ``pow`` for odd moduli. Falls back to Python's if OpenSSL is missing."""
    name = ctypes.util.find_library("crypto")
    if name is None:
        return pow
    library = ctypes.CDLL(name)
    new, exponentiate = library.BN_new, library.BN_mod_exp
    read, write = library.BN_bin2bn, library.BN_bn2binpad
    library.BN_CTX_new.restype = new.restype = ctypes.c_void_p
    exponentiate.argtypes = [ctypes.c_void_p] * 5
    read.argtypes = [ctypes.c_char_p, ctypes.c_int, ctypes.c_void_p]
    write.argtypes = [ctypes.c_void_p, ctypes.c_char_p, ctypes.c_int]
    context, numbers = library.BN_CTX_new(), [new() for _ in range(4)]

    def openssl_pow(base: int, exponent: int, modulus: int) -> int:
        if exponent < 0:
            return pow(base, exponent, modulus)
        size = -(-modulus.bit_length() // 8)
        for bignum, number in zip(numbers[1:], (base % modulus, exponent, modulus), strict=True):
            read(number.to_bytes(size, "big"), size, bignum)
        if not exponentiate(*numbers, context):
            return pow(base, exponent, modulus)
        result = ctypes.create_string_buffer(size)
        write(numbers[0], result, size)
        return int.from_bytes(result.raw, "big")

    return openssl_pow


_pow = _openssl_pow()


@contextlib.contextmanager
def fast_modexp() -> Iterator[None]:
    """Patch the product's blind signatures to use OpenSSL."""
    vars(blind_rsa)["pow"] = _pow
    try:
        yield
    finally:
        del vars(blind_rsa)["pow"]
