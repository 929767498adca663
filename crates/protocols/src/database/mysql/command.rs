//! Parses client messages: logins and commands. Tracks prepared statements, which later commands refer to.

use metaflow_schema::enums::ResponseStatus;

use super::packet::{Frame, is_greeting};
use super::reply::ExpectedReply;
use super::value::without_attributes;
use crate::Text;
use crate::database::sql::{self, Dialect};
use crate::database::statements::{Statement, Statements};
use crate::parser::operation::Operation;
use crate::parser::reader::Reader;
use crate::parser::text::{NAME_MAX, text};
use crate::parser::{Context, Request};

/// Capability flags in a login.
const CAN_DATABASE: u32 = 1 << 3;
const CAN_COMPRESS: u32 = 1 << 5;
const CAN_PROTOCOL_41: u32 = 1 << 9;
const CAN_TLS: u32 = 1 << 11;
const CAN_SECURE_LOGIN: u32 = 1 << 15;
const CAN_LONG_LOGIN: u32 = 1 << 21;
const CAN_SKIP_MARKERS: u32 = 1 << 24;
const CAN_ZSTD: u32 = 1 << 26;
/// Length of the fixed part of a login: capabilities, packet size, character set, and 23 zeros.
const LOGIN_FIXED: usize = 32;

/// Client state that later messages depend on.
#[derive(Default)]
pub(super) struct Commands {
    greeted: bool,
    tls: bool,
    compression: Option<bool>,
    without_markers: bool,
    database: String,
    /// The database that the client last requested, until the server responds.
    pending_database: Option<String>,
    awaited: ExpectedReply,
    /// SQL and endpoint of the statement that was prepared last. It outlives the response, because a server
    /// may respond before it reads an execution that was sent along.
    preparing: Option<(String, String)>,
    statements: Statements<u32>,
}

impl Commands {
    /// Handles a server greeting. Returns whether the frame is one.
    pub(super) fn greeting(&mut self, frame: &Frame<'_>) -> bool {
        let greeting = is_greeting(frame);
        self.greeted |= greeting;
        greeting
    }

    pub(super) fn switches_to_tls(&self) -> bool {
        self.tls
    }

    /// Whether the login enabled compression. Returned only once.
    pub(super) fn compression(&mut self) -> Option<bool> {
        self.compression.take()
    }

    pub(super) fn without_markers(&self) -> bool {
        self.without_markers
    }

    pub(super) fn awaited(&self) -> ExpectedReply {
        self.awaited
    }

    /// Handles the server's response. A rejected database does not become current.
    pub(super) fn on_response(&mut self, status: ResponseStatus) {
        let is_refused = matches!(status, ResponseStatus::ClientError | ResponseStatus::ServerError);
        if let Some(database) = self.pending_database.take().filter(|_| !is_refused) {
            self.database = database;
        }
    }

    /// Records the server's ID for the most recently prepared statement.
    pub(super) fn prepared(&mut self, number: u32, parameters: u16) {
        if let Some((text, endpoint)) = &self.preparing {
            self.statements.insert(number, Statement::new(text, endpoint, parameters).as_ref());
        }
    }

    /// Parses the request that starts with this client packet, if any.
    pub(super) fn request(&mut self, ctx: &Context<'_>, frame: &Frame<'_>) -> Option<Request> {
        if matches!(frame.sequence, 1 | 2) && (self.greeted || is_login(frame)) {
            self.greeted = false;
            return self.login(frame);
        }
        if frame.sequence != 0 {
            return None;
        }
        if frame.is_deflated {
            // A packet that cannot be decompressed is most likely a query, because only statements are worth
            // compressing.
            self.awaited = ExpectedReply::Result;
            return Some(self.plain("COM_QUERY"));
        }
        // If the response to the last command was not captured, it most likely succeeded.
        self.on_response(ResponseStatus::Unknown);
        let (code, rest) = frame.body.split_first()?;
        let name = name(*code)?;
        let mut request = self.plain(name);
        self.awaited = ExpectedReply::Result;
        match code {
            0x01 | 0x18 => request.one_way = true,
            0x19 => {
                request.one_way = true;
                self.close(rest, &mut request);
            }
            0x02 => {
                let database = text(rest, NAME_MAX);
                request.texts.set(Text::RequestDomain, &database);
                request.texts.set(Text::RequestResource, &database);
                self.pending_database = Some(database);
            }
            0x03 => {
                let mut headers = None;
                let rest = without_attributes(rest, |name, value| {
                    headers.get_or_insert_with(|| Operation::new(ctx.config, "")).header(name, value);
                });
                self.statement(ctx, &frame.text(rest, sql::STATEMENT_MAX), &mut request);
                if let Some(headers) = headers.filter(|headers| !headers.texts.trace_id().is_empty()) {
                    request
                        .texts
                        .set_from(&headers.texts, &[Text::TraceId, Text::SpanId, Text::ParentSpanId]);
                }
            }
            0x04 => self.awaited = ExpectedReply::Fields,
            0x09 => self.awaited = ExpectedReply::Text,
            0x11 => {
                let mut reader = Reader::new(rest);
                let user = reader.c_string();
                let database = reader.prefixed_u8().map(|_auth_data| reader.c_string()).unwrap_or_default();
                request.texts.set(Text::RequestResource, &login_text(user, database));
                self.pending_database = Some(text(database, NAME_MAX));
                self.awaited = ExpectedReply::Login;
            }
            0x12 | 0x1e => {
                request.long_poll = true;
                self.awaited = ExpectedReply::Replication;
            }
            0x16 => {
                self.statement(ctx, &frame.text(rest, sql::STATEMENT_MAX), &mut request);
                let texts = &request.texts;
                self.preparing = Some((texts.request_resource().to_owned(), texts.endpoint().to_owned()));
                self.awaited = ExpectedReply::Prepared;
            }
            0x17 => self.execute(ctx, rest, &mut request),
            0x1a | 0x1c => {
                request.number = Reader::new(rest).u32_le().map_or(0, u64::from);
                self.awaited = if *code == 0x1c { ExpectedReply::Rows } else { ExpectedReply::Result };
            }
            _ => {}
        }
        Some(request)
    }

    fn plain(&self, name: &str) -> Request {
        let mut request = Request::default();
        request.texts.set(Text::RequestType, name);
        request.texts.set(Text::RequestDomain, &self.database);
        request
    }

    fn statement(&mut self, ctx: &Context<'_>, statement: &str, request: &mut Request) {
        sql::describe(ctx.config, statement, Dialect::MySql, &mut request.texts);
        if let Some(database) = sql::used_database(statement) {
            self.pending_database = Some(text(database.as_bytes(), NAME_MAX));
        }
    }

    /// Fills in the request for an execution. With redaction it shows the statement, which has no values;
    /// otherwise it shows the values.
    fn execute(&mut self, ctx: &Context<'_>, rest: &[u8], request: &mut Request) {
        let Some(number) = Reader::new(rest).u32_le() else { return };
        request.number = u64::from(number);
        // MariaDB clients may send the prepare and the execute together, before they know the statement ID.
        if let (u32::MAX, Some((text, endpoint))) = (number, &self.preparing) {
            request.texts.set(Text::Endpoint, endpoint);
            request.texts.set(Text::RequestResource, text);
            return;
        }
        let Some(statement) = self.statements.get(&number) else { return };
        request.texts.set(Text::Endpoint, &statement.endpoint);
        if ctx.config.redact {
            request.texts.set(Text::RequestResource, &statement.text);
        } else if let Some(rest) = rest.get(9..) {
            let values = super::value::parameters(rest, statement.parameters);
            request.texts.set(Text::RequestResource, &values);
        }
    }

    fn close(&mut self, rest: &[u8], request: &mut Request) {
        if let Some(number) = Reader::new(rest).u32_le() {
            request.number = u64::from(number);
            self.statements.remove(&number);
        }
    }

    fn login(&mut self, frame: &Frame<'_>) -> Option<Request> {
        let capabilities = Reader::new(frame.body).u32_le()?;
        if capabilities & CAN_TLS != 0 && frame.body_length == LOGIN_FIXED {
            self.tls = true;
            return Some(Request::default());
        }
        if capabilities & CAN_PROTOCOL_41 == 0 {
            return None;
        }
        let mut reader = Reader::new(frame.body.get(LOGIN_FIXED..)?);
        let user = reader.c_string();
        let has_length = capabilities & (CAN_LONG_LOGIN | CAN_SECURE_LOGIN) != 0;
        let _auth_data = if has_length { reader.prefixed_u8()? } else { reader.c_string() };
        let database = if capabilities & CAN_DATABASE != 0 { reader.c_string() } else { &[] };
        self.database = text(database, NAME_MAX);
        self.compression = Some(capabilities & (CAN_COMPRESS | CAN_ZSTD) != 0);
        self.without_markers = capabilities & CAN_SKIP_MARKERS != 0;
        self.awaited = ExpectedReply::Login;
        let mut request = self.plain("LOGIN");
        let line = login_text(user, database);
        request.texts.set(Text::RequestResource, &line);
        request.texts.set(Text::Endpoint, &line);
        Some(request)
    }
}

/// Describes a login as `Login username: root db: shop`.
fn login_text(user: &[u8], database: &[u8]) -> String {
    let mut line = format!("Login username: {}", text(user, NAME_MAX));
    if !database.is_empty() {
        line.push_str(" db: ");
        line.push_str(&text(database, NAME_MAX));
    }
    line
}

/// Recognizes a login without the preceding greeting by its zero filler.
pub(super) fn is_login(frame: &Frame<'_>) -> bool {
    // Inside TLS it is the client's second packet; the first was the TLS request.
    matches!(frame.sequence, 1 | 2)
        && Reader::new(frame.body).u16_le().is_some_and(|low| u32::from(low) & CAN_PROTOCOL_41 != 0)
        && frame.body.get(9..LOGIN_FIXED).is_some_and(|zeros| zeros.iter().take(19).all(|byte| *byte == 0))
}

/// Whether a packet is definitely from a client, on any port. `whole` means that nothing follows it.
pub(super) fn is_client_packet(frame: &Frame<'_>, whole: bool, well_known_port: bool) -> bool {
    if is_login(frame) {
        return frame.body_length > LOGIN_FIXED - 1;
    }
    let Some((code, rest)) = frame.body.split_first().filter(|_| frame.sequence == 0) else { return false };
    match code {
        0x03 | 0x16 => sql::begins_with_verb(without_attributes(rest, |_, _| {})),
        0x01 | 0x0e => frame.body_length == 1 && whole,
        0x02 => well_known_port && whole && rest.iter().all(u8::is_ascii_graphic),
        0x17 => {
            (well_known_port || whole) && frame.body_length >= 10 && Reader::at(rest, 5).u32_le() == Some(1)
        }
        0x09 | 0x1f => well_known_port && frame.body_length == 1 && whole,
        0x19 | 0x1a => well_known_port && frame.body_length == 5 && whole,
        _ => false,
    }
}

fn name(code: u8) -> Option<&'static str> {
    Some(match code {
        0x01 => "COM_QUIT",
        0x02 => "COM_INIT_DB",
        0x03 => "COM_QUERY",
        0x04 => "COM_FIELD_LIST",
        0x05 => "COM_CREATE_DB",
        0x06 => "COM_DROP_DB",
        0x07 => "COM_REFRESH",
        0x08 => "COM_SHUTDOWN",
        0x09 => "COM_STATISTICS",
        0x0a => "COM_PROCESS_INFO",
        0x0c => "COM_PROCESS_KILL",
        0x0d => "COM_DEBUG",
        0x0e => "COM_PING",
        0x11 => "COM_CHANGE_USER",
        0x12 => "COM_BINLOG_DUMP",
        0x15 => "COM_REGISTER_SLAVE",
        0x16 => "COM_STMT_PREPARE",
        0x17 => "COM_STMT_EXECUTE",
        0x18 => "COM_STMT_SEND_LONG_DATA",
        0x19 => "COM_STMT_CLOSE",
        0x1a => "COM_STMT_RESET",
        0x1b => "COM_SET_OPTION",
        0x1c => "COM_STMT_FETCH",
        0x1e => "COM_BINLOG_DUMP_GTID",
        0x1f => "COM_RESET_CONNECTION",
        0xfa => "COM_STMT_BULK_EXECUTE",
        _ => return None,
    })
}
