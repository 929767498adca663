//! Tests against a back end that treats late samples as Prometheus does.

use std::{
    collections::BTreeMap,
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::{TcpListener, TcpStream},
    sync::{Arc, Mutex},
};

use metaflow_actors::store::StoredSeries;
use metaflow_agent_config::Size;
use prost::Message as _;

use super::*;
use crate::{Loss, Status, config::Exporter};

/// Both versions of a request.
#[derive(prost::Message)]
struct Request {
    #[prost(message, repeated, tag = "1")]
    series_1: Vec<Series1>,
    #[prost(string, repeated, tag = "4")]
    symbols: Vec<String>,
    #[prost(message, repeated, tag = "5")]
    series_2: Vec<Series2>,
}

#[derive(prost::Message)]
struct Series1 {
    #[prost(message, repeated, tag = "1")]
    labels: Vec<Label>,
    #[prost(message, repeated, tag = "2")]
    samples: Vec<Point>,
}

#[derive(prost::Message)]
struct Series2 {
    #[prost(uint32, repeated, tag = "1")]
    labels: Vec<u32>,
    #[prost(message, repeated, tag = "2")]
    samples: Vec<Point>,
}

#[derive(prost::Message)]
struct Label {
    #[prost(string, tag = "2")]
    value: String,
}

#[derive(prost::Message)]
struct Point {
    #[prost(int64, tag = "2")]
    time_ms: i64,
}

#[derive(Default)]
struct BackEnd {
    /// Without it, such a request looks empty.
    has_version_2: bool,
    /// The statuses of the next responses, whatever the request.
    failures: Vec<u16>,
    /// The times of each metric.
    stored: BTreeMap<String, Vec<i64>>,
    requests: usize,
}

impl BackEnd {
    fn serve(&mut self, mut stream: &TcpStream) {
        let (mut reader, mut head) = (BufReader::new(stream), String::new());
        while reader.read_line(&mut head).unwrap() > 2 {}
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")).unwrap();
        let mut body = vec![0; length.parse().unwrap()];
        reader.read_exact(&mut body).unwrap();
        let request = Request::decode(&snap::raw::Decoder::new().decompress_vec(&body).unwrap()[..]).unwrap();
        let (status, header) = self.write(&request, head.contains("io.prometheus.write.v2.Request"));
        write!(stream, "HTTP/1.1 {status} X\r\n{header}connection: close\r\n\r\nout of order sample")
            .unwrap();
    }

    fn write(&mut self, request: &Request, is_version_2: bool) -> (u16, String) {
        self.requests += 1;
        if let Some(status) = self.failures.pop() {
            return (status, String::new());
        }
        let is_partial = is_version_2 && self.has_version_2;
        let ones = request.series_1.iter().map(|it| (&it.labels[0].value, it.samples[0].time_ms));
        let twos = request.series_2.iter().filter(|_| is_partial);
        let twos = twos.map(|it| (&request.symbols[it.labels[1] as usize], it.samples[0].time_ms));
        let (mut stored, mut written, mut status) = (self.stored.clone(), 0, 200);
        for (metric, time_ms) in ones.chain(twos) {
            let times = stored.entry(metric.clone()).or_default();
            if times.last().is_some_and(|last| *last >= time_ms) {
                status = 400;
            } else {
                times.push(time_ms);
                written += 1;
            }
        }
        if status == 200 || is_partial {
            self.stored = stored;
        }
        let header = format!("x-prometheus-remote-write-samples-written: {written}\r\n");
        (status, if is_partial { header } else { String::new() })
    }
}

/// Sends samples at the times 1 and 3 for each of 50 metrics. Returns the rows that were sent and rejected.
async fn export(back_end: BackEnd) -> (BackEnd, [u64; 2]) {
    let (listener, back_end) = (TcpListener::bind("127.0.0.1:0").unwrap(), Arc::new(Mutex::new(back_end)));
    let (url, served) = (format!("http://{}/", listener.local_addr().unwrap()), Arc::clone(&back_end));
    std::thread::spawn(move || listener.incoming().for_each(|it| served.lock().unwrap().serve(&it.unwrap())));
    let protocol = ExportProtocol::RemoteWrite;
    let config = Exporter { protocol, url, ca: None, token_file: None, user: None, queue_size: Size(0) };
    let status = Arc::new(Status::new("test".to_owned()));
    let client = Client::new(config, Arc::clone(&status)).unwrap();

    let stored = (0..50).map(|at| StoredSeries { metric: format!("m{at}"), ..StoredSeries::default() });
    let all: Vec<_> = stored.map(|series| remote_write::series(&series, &[])).collect();
    let samples = all
        .iter()
        .flat_map(|series| [1, 3].map(|time_ms| Sample { series, time_ms, value: 1.0, histogram: None }));
    SampleSender::new().send(&client, &samples.collect::<Vec<_>>()).await;
    let (state, back_end) = (status.state(), std::mem::take(&mut *back_end.lock().unwrap()));
    (back_end, [state.sent, state.lost[Loss::Rejected as usize]])
}

#[tokio::test]
async fn only_the_samples_that_another_node_has_overtaken_are_dropped() {
    for has_version_2 in [true, false] {
        let stored = [("m7".to_owned(), vec![2]), ("m30".to_owned(), vec![4])].into();
        let (BackEnd { stored, requests, .. }, counts) =
            export(BackEnd { has_version_2, stored, ..BackEnd::default() }).await;
        assert_eq!(counts, [97, 3], "{has_version_2}");
        assert_eq!(stored.values().filter(|times| **times == [1, 3]).count(), 48);
        assert_eq!((&stored["m7"], &stored["m30"]), (&vec![2, 3], &vec![4]));
        assert_eq!(requests == 2, has_version_2);
    }
}

#[tokio::test]
async fn only_a_refusal_of_the_data_drops_it() {
    let (_, counts) = export(BackEnd { failures: vec![401, 404, 503], ..BackEnd::default() }).await;
    assert_eq!(counts, [100, 0]);
    let (_, counts) = export(BackEnd { failures: vec![422], ..BackEnd::default() }).await;
    assert_eq!(counts, [0, 100]);
}
