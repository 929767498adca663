//! AMQP methods: their numbers, names and replies.

/// Class ID and method ID.
pub(super) type Method = (u16, u16);

const CONNECTION_START: Method = (10, 10);
const CONNECTION_START_OK: Method = (10, 11);
pub(super) const CONNECTION_OPEN: Method = (10, 40);
pub(super) const CONNECTION_CLOSE: Method = (10, 50);
pub(super) const CHANNEL_OPEN: Method = (20, 10);
pub(super) const CHANNEL_CLOSE: Method = (20, 40);
const EXCHANGE_UNBIND: Method = (40, 40);
const CANCEL: Method = (60, 30);
pub(super) const PUBLISH: Method = (60, 40);
pub(super) const RETURN: Method = (60, 50);
pub(super) const DELIVER: Method = (60, 60);
pub(super) const GET: Method = (60, 70);
pub(super) const GET_OK: Method = (60, 71);
pub(super) const GET_EMPTY: Method = (60, 72);
pub(super) const ACK: Method = (60, 80);
pub(super) const NACK: Method = (60, 120);
pub(super) const CONFIRM_SELECT: Method = (85, 10);

/// The name of a method for which the client awaits a reply.
pub(super) fn request_name(method: Method) -> Option<&'static str> {
    Some(match method {
        // It has the credentials.
        CONNECTION_START_OK => "connection.start-ok",
        CONNECTION_OPEN => "connection.open",
        CONNECTION_CLOSE => "connection.close",
        CHANNEL_OPEN => "channel.open",
        CHANNEL_CLOSE => "channel.close",
        (40, 10) => "exchange.declare",
        (40, 20) => "exchange.delete",
        (40, 30) => "exchange.bind",
        EXCHANGE_UNBIND => "exchange.unbind",
        (50, 10) => "queue.declare",
        (50, 20) => "queue.bind",
        (50, 30) => "queue.purge",
        (50, 40) => "queue.delete",
        (50, 50) => "queue.unbind",
        (60, 10) => "basic.qos",
        (60, 20) => "basic.consume",
        CANCEL => "basic.cancel",
        GET => "basic.get",
        (60, 110) => "basic.recover",
        CONFIRM_SELECT => "confirm.select",
        (90, 10) => "tx.select",
        (90, 20) => "tx.commit",
        (90, 30) => "tx.rollback",
        _ => return None,
    })
}

pub(super) fn is_reply(request: Method, reply: Method) -> bool {
    match request {
        // `secure` and `tune`.
        CONNECTION_START_OK => matches!(reply, (10, 20 | 30)),
        EXCHANGE_UNBIND => reply == (40, 51),
        GET => reply == GET_EMPTY,
        (class, id) => reply == (class, id + 1),
    }
}

/// Whether only this side sends the method, so that it identifies the protocol and the roles.
pub(super) fn is_only_from(method: Method, from_client: bool) -> bool {
    match method {
        CONNECTION_CLOSE | CHANNEL_CLOSE | CANCEL => false,
        CONNECTION_START | DELIVER => !from_client,
        _ => from_client && (method == PUBLISH || request_name(method).is_some()),
    }
}
