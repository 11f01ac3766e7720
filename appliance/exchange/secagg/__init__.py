"""Locked sums: the cluster learns the sum of a round's updates, and nobody reads a single one (docs/privacy.md).

A site adds masks to its update. Each pair of sites shares one mask, which one of them adds and the other subtracts:
these cancel out in the sum. The site's own mask, its *lock*, does not. The sum is committed while it is still locked.
Then the members open that one sum, and never another one of the same round.

``agreement`` is one node's part before it masks, ``masks`` the masks, ``code`` turns weights into whole numbers,
``shamir`` divides a lock, ``unlocking`` puts locks together again, ``keeping`` is what must be durable, and ``work``
does what takes long.
"""
