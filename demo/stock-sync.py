"""Refills the stock every few seconds."""

import logging
import time

from common import database, incident

while True:
    seconds = 3 if incident() == "lock" else 0
    with database() as connection, connection.transaction():
        rows = connection.execute("UPDATE stock SET quantity = 100").rowcount
        # Stands for a call to a slow warehouse in the middle of the transaction.
        time.sleep(seconds)
    logging.info("synchronized %d products", rows)
    time.sleep(4 - seconds)
