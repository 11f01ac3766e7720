"""The comparison of studies, for the console, ``study compare``, ``Node.compare`` and the methods."""
