"""Lists products: catalog PORT."""

import logging
import os
import sys

import flask
import prometheus_client
from common import database, incident

app = flask.Flask("catalog")
port = sys.argv[1]
views = prometheus_client.Counter("catalog_product_views", "Product pages shown.", ["category"])


def rank_products(products):
    rounds = 1_500_000 if incident() == "cpu" else 1
    weight = 0
    for number in range(rounds):
        weight += number * number % 7
    return sorted(products, key=lambda product: (product[0] * weight % 13, product[2]))


def select(statement, *parameters):
    if incident() == "bad-instance" and port == os.environ["CATALOG_2_PORT"]:
        raise OSError("the price cache is corrupt")
    with database() as connection:
        return connection.execute(statement, parameters).fetchall()


@app.get("/api/products")
def list_products():
    return rank_products(select("SELECT id, category, price FROM products ORDER BY id LIMIT 20"))


@app.get("/api/products/<int:number>")
def show_product(number):
    for _, category, price in select("SELECT id, category, price FROM products WHERE id = %s", number):
        views.labels(category).inc()
        logging.info("showed product %d in %s", number, category)
        return {"id": number, "price": price}
    logging.warning("product %d does not exist", number)
    return {}, 404


@app.get("/metrics")
def metrics():
    return prometheus_client.generate_latest(), {"Content-Type": prometheus_client.CONTENT_TYPE_LATEST}


app.run(port=int(port))
