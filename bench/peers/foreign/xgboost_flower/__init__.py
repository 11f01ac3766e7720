"""XGBoost bagging with Flower's ``start_server``, which neither polls nor starts a process for each message.

The server and ``predict`` exchange their files in the current directory.
"""
