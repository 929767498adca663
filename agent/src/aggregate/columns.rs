//! Builds one columnar batch. Rows are set column by column, and all-default columns are dropped at the end.

use metaflow_schema::{Table, column::Field};
use metaflow_wire::{Columns, zigzag};

use super::{Chunk, pool::Pool, row_peers::RowPeers};
use crate::network::flow::Activity;

/// Maximum string bytes in a row, with every string at its limit.
const ROW_TEXT_BYTES_MAX: usize = 64 << 10;
/// Upper estimate of an encoded number's size, averaged over a row's columns.
const CELL_BYTES: usize = 5;

/// Sets columns of the current row by name.
macro_rules! set_row {
    ($columns:expr, { $($name:ident: $value:expr),+ $(,)? }) => {
        $( let cell = $value; $columns.set(stringify!($name), cell); )+
    };
}
pub(super) use set_row;

/// A value that a column can hold.
pub(super) trait Cell {
    fn number(self) -> u64;
}

macro_rules! cells {
    ($($unsigned:ty),+) => { $( impl Cell for $unsigned { fn number(self) -> u64 { self.into() } } )+ };
}
cells!(u64, u32, u16, u8, bool);

impl Cell for i32 {
    fn number(self) -> u64 {
        zigzag(self)
    }
}

/// The columns of the rows built so far.
#[derive(Debug)]
pub(super) struct ColumnBuffers {
    table: &'static Table,
    columns: Vec<(&'static str, Field, Vec<u64>)>,
    /// Index of the column that is likely to be set next, since rows usually set their columns in the same
    /// order.
    next: usize,
    rows: usize,
}

impl ColumnBuffers {
    fn new(table: &'static Table) -> Self {
        Self { table, columns: Vec::new(), next: 0, rows: 0 }
    }

    /// Sets a column of the current row. Earlier rows that did not set it get the default value.
    pub(super) fn set(&mut self, name: &'static str, cell: impl Cell) {
        let is_next = self.columns.get(self.next).is_some_and(|(next, ..)| std::ptr::eq(*next, name));
        let at = if is_next { self.next } else { self.find(name) };
        self.next = at + 1;
        let (_, _, cells) = &mut self.columns[at];
        cells.resize(self.rows - 1, 0);
        cells.push(cell.number());
    }

    /// Sets a column of an earlier row.
    pub(super) fn set_in(&mut self, row: usize, name: &'static str, cell: impl Cell) {
        let at = self.find(name);
        let (_, _, cells) = &mut self.columns[at];
        if cells.len() <= row {
            cells.resize(row + 1, 0);
        }
        cells[row] = cell.number();
    }

    fn find(&mut self, name: &'static str) -> usize {
        self.columns.iter().position(|(known, ..)| *known == name).unwrap_or_else(|| {
            let field = self.table.field(name);
            debug_assert!(field.is_some(), "{} has no column {name}", self.table.name);
            // Field 0 does not exist, so nodes ignore it.
            self.columns.push((name, field.unwrap_or(0), Vec::with_capacity(self.rows)));
            self.columns.len() - 1
        })
    }

    /// Returns the columns, omitting all-default ones as the wire format does.
    fn finish(self) -> Vec<(Field, Vec<u64>)> {
        let rows = self.rows;
        let filled = self.columns.into_iter().filter(|(_, _, cells)| cells.iter().any(|cell| *cell != 0));
        filled
            .map(|(_, field, mut cells)| {
                cells.resize(rows, 0);
                (field, cells)
            })
            .collect()
    }
}

/// A batch being built.
#[derive(Debug)]
pub(super) struct Builder {
    pub(super) columns: ColumnBuffers,
    pub(super) pool: Pool,
    row_bytes: usize,
    has_interface: bool,
    /// When the first row was added, in microseconds.
    opened: u64,
}

impl Builder {
    pub(super) fn new(table: &'static Table) -> Self {
        Self {
            columns: ColumnBuffers::new(table),
            pool: Pool::default(),
            row_bytes: table.fields().len() * CELL_BYTES,
            has_interface: table.field("interface_index").is_some(),
            opened: 0,
        }
    }

    pub(super) fn rows(&self) -> usize {
        self.columns.rows
    }

    /// Upper estimate of the encoded size.
    pub(super) fn bytes(&self) -> usize {
        self.rows() * self.row_bytes + self.pool.bytes()
    }

    /// Whether another row could exceed the string bytes that nodes accept for this many rows.
    pub(super) fn is_near_string_limit(&self) -> bool {
        let rows = u32::try_from(self.rows()).unwrap_or(u32::MAX);
        self.pool.shared_bytes() + ROW_TEXT_BYTES_MAX > metaflow_wire::shared_text_bytes_max(rows)
    }

    /// Starts a row without client and server. The caller sets its columns.
    pub(super) fn begin_row(&mut self, now: u64) {
        if self.rows() == 0 {
            self.opened = now;
        }
        self.columns.rows += 1;
        self.columns.next = 0;
    }

    /// Starts a row with its client and server. The caller sets the other columns.
    pub(super) fn begin_row_at(&mut self, row_ends: &RowPeers, now: u64) {
        self.begin_row(now);
        set_row!(self.columns, {
            client_ip: self.pool.address(row_ends.client_ip),
            client_pid: row_ends.client_pid,
            server_ip: self.pool.address(row_ends.server_ip),
            server_port: row_ends.server_port,
            server_pid: row_ends.server_pid,
            protocol: row_ends.ip_protocol,
            observation_point: row_ends.point as u32,
        });
        if self.has_interface {
            set_row!(self.columns, { interface_index: row_ends.interface_index });
        }
    }

    pub(super) fn opened_before(&self, limit: u64) -> bool {
        self.rows() > 0 && self.opened < limit
    }

    /// Cuts the batch if it was opened before `limit`.
    pub(super) fn cut_opened_before(&mut self, limit: u64, chunks: &mut Vec<Chunk>) {
        if self.opened_before(limit) {
            self.cut(chunks);
        }
    }

    pub(super) fn cut(&mut self, chunks: &mut Vec<Chunk>) {
        let table = self.columns.table;
        let rows = u32::try_from(self.rows()).unwrap_or(u32::MAX);
        if rows == 0 {
            return;
        }
        let Self { columns, pool, .. } = std::mem::replace(self, Self::new(table));
        let (strings, addresses) = pool.into_tables();
        let columns = Columns { strings, addresses, message: table.message, cells: columns.finish() };
        chunks.push(Chunk { table, rows, columns });
    }
}

/// Sets a row's traffic, latency and TCP event columns.
pub(super) fn set_activity(columns: &mut ColumnBuffers, activity: &Activity) {
    // Request counters have their own columns in the `application` tables.
    let Activity {
        tx,
        rx,
        rtt,
        rtt_client,
        rtt_server,
        srt,
        art,
        cit,
        syn,
        synack,
        retrans_syn,
        retrans_synack,
        l7_request: _,
        l7_response: _,
        l7_client_error: _,
        l7_server_error: _,
        l7_timeout: _,
        l7_rrt: _,
    } = *activity;
    set_row!(columns, {
        packet_tx: tx.packets, packet_rx: rx.packets,
        byte_tx: tx.bytes, byte_rx: rx.bytes,
        l4_byte_tx: tx.l4_bytes, l4_byte_rx: rx.l4_bytes,
        rtt_sum: rtt.sum, rtt_count: rtt.count, rtt_max: rtt.max,
        rtt_client_sum: rtt_client.sum, rtt_client_count: rtt_client.count, rtt_client_max: rtt_client.max,
        rtt_server_sum: rtt_server.sum, rtt_server_count: rtt_server.count, rtt_server_max: rtt_server.max,
        srt_sum: srt.sum, srt_count: srt.count, srt_max: srt.max,
        art_sum: art.sum, art_count: art.count, art_max: art.max,
        cit_sum: cit.sum, cit_count: cit.count, cit_max: cit.max,
        syn_count: syn, synack_count: synack,
        retrans_syn: retrans_syn, retrans_synack: retrans_synack,
        retrans_tx: tx.retransmissions, retrans_rx: rx.retransmissions,
        zero_win_tx: tx.zero_windows, zero_win_rx: rx.zero_windows,
        ooo_tx: tx.out_of_order, ooo_rx: rx.out_of_order,
    });
}
