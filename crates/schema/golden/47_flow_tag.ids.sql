CREATE VIEW IF NOT EXISTS flow_tag.ids
AS SELECT d.kind AS kind, d.id AS id, if(r.name = '', d.key, r.name) AS name, if(r.name = '', d.key, r.shown) AS shown, r.attributes AS attributes
FROM (SELECT kind, id, name AS key FROM flow_tag.dictionary) AS d
LEFT ANY JOIN (SELECT kind, key, name, attributes, multiIf((kind, name) IN (SELECT kind, name FROM flow_tag.shared_names FINAL WHERE resources > details), concat(name, ' (', apart, ')'), (kind, name) IN (SELECT kind, name FROM flow_tag.shared_names FINAL WHERE resources > 1), concat(name, ' (', detail, ')'), name) AS shown FROM flow_tag.resources FINAL) AS r
ON r.kind = d.kind AND r.key = d.key;
