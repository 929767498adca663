"""Takes orders: checkout PORT. It runs under OpenTelemetry's automatic instrumentation."""

import logging
import os
import sys

import flask
import requests
from common import database, url

app = flask.Flask("checkout")
log = logging.getLogger("checkout")
log.setLevel(logging.INFO)


def call(method, service, path, **arguments):
    response = requests.request(method, url(service) + path, timeout=5, **arguments)
    response.raise_for_status()
    return response.json()


def total_price(customer, product):
    if os.environ["VERSION"] == "1.1.0" and customer % 2:
        return product["price"] - product["discount"]
    return product["price"]


@app.post("/api/checkout/<int:customer>")
def checkout(customer):
    number = call("GET", "cart", f"/api/cart/{customer}")["product"]
    price = total_price(customer, call("GET", "catalog", f"/api/products/{number}"))
    call("POST", "payments", "/api/payments", json={"customer": customer, "amount": price})
    with database() as connection, connection.transaction():
        connection.execute("UPDATE stock SET quantity = quantity - 1 WHERE product = %s", [number])
        connection.execute("INSERT INTO orders (customer, product) VALUES (%s, %s)", [customer, number])
    log.info("customer %d ordered product %d for %d", customer, number, price)
    return {"product": number}, 201


app.run(port=int(sys.argv[1]))
