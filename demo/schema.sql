CREATE TABLE products AS SELECT id, (ARRAY['books', 'games', 'tools'])[id % 3 + 1] AS category, id + 4 AS price
    FROM generate_series(1, 50) id;
CREATE TABLE stock AS SELECT id AS product, 100 AS quantity FROM products;
CREATE TABLE orders (id serial PRIMARY KEY, customer int, product int);
