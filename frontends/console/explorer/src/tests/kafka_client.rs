//! A client of Kafka's protocol, with the simplest version of each request.

use std::io::Write;

use bytes::{Buf, Bytes};
use milonga_client::Log;
use milonga_frontend_server::login::LoginOptions;
use milonga_kafka::{BrokerAddress, BrokerListener, Frontend, FrontendOptions, SaslOptions};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// Attributes of a batch.
pub(super) const GZIP: i16 = 1;
pub(super) const TRANSACTIONAL: i16 = 16;
/// The id of a producer, and its generation.
pub(super) type Producer = [u8; 10];
pub(super) const NO_PRODUCER: Producer = [0xff; 10];

macro_rules! encode {
    ($($field:expr),*) => { [$(&$field[..]),*].concat() };
}

fn int(number: impl TryInto<i32>) -> [u8; 4] {
    number.try_into().ok().unwrap().to_be_bytes()
}

fn text(text: &str) -> Vec<u8> {
    encode![int(text.len())[2..], text.as_bytes()]
}

fn compact(text: &str) -> Vec<u8> {
    encode![[text.len() as u8 + 1], text.as_bytes()]
}

fn sized(bytes: &[u8]) -> Vec<u8> {
    encode![int(bytes.len()), bytes]
}

/// Short bytes behind their length as a varint.
fn short(bytes: &[u8]) -> Vec<u8> {
    encode![[2 * bytes.len() as u8], bytes]
}

/// A list of one topic with one partition.
fn only(topic: &str, partition: i32) -> Vec<u8> {
    encode![int(1), text(topic), int(1), int(partition)]
}

pub(super) struct KafkaClient {
    front: Frontend,
    /// The time of the next record. Each is a millisecond after the last.
    pub(super) time_ms: i64,
}

impl KafkaClient {
    pub(super) async fn start(log: &Log) -> Self {
        let options = FrontendOptions {
            name: "kafka".to_owned(),
            listener: BrokerListener::open(BrokerAddress {
                host: "localhost".to_owned(),
                port: 1,
            }),
            named_listeners: vec![],
            settings: [].into(),
            cache_bytes: 0,
            response_bytes: 256 << 20,
            client_bytes_per_second: None,
            logins: LoginOptions::default(),
            sasl: SaslOptions::default(),
        };
        Self {
            front: Frontend::open(log, options).await.unwrap(),
            time_ms: log.host().clock.wall_ms().cast_signed(),
        }
    }

    async fn call(&self, api: u8, version: u8, body: Vec<u8>) -> Bytes {
        let (mut client, server) = tokio::io::duplex(1 << 20);
        let exchange = async move {
            let request = sized(&encode![[0, api, 0, version], int(0), text("app"), body]);
            client.write_all(&request).await.unwrap();
            let mut answer = vec![0; client.read_u32().await.unwrap() as usize];
            client.read_exact(&mut answer).await.unwrap();
            Bytes::from(answer).slice(4..)
        };
        tokio::join!(exchange, self.front.serve(server, "here")).0
    }

    pub(super) async fn create(&self, topic: &str, partitions: i32) {
        self.call(
            19,
            0,
            encode![
                int(1),
                text(topic),
                int(partitions),
                [0, 1],
                int(0),
                int(0),
                int(9_000)
            ],
        )
        .await;
    }

    pub(super) async fn create_feed(&self, topic: &str, source: &str) {
        self.create_wide_feed(topic, source, 1).await;
    }

    pub(super) async fn create_wide_feed(&self, topic: &str, source: &str, partitions: i32) {
        let settings = encode![int(1), text("milonga.changes"), text(source)];
        let topic = encode![text(topic), int(partitions), [0, 1], int(0), settings];
        self.call(19, 0, encode![int(1), topic, int(9_000)]).await;
    }

    /// Records without keys, each with the header `trace`, whose value is `#` and the record's.
    pub(super) fn batch(
        &mut self,
        attributes: i16,
        (producer, sequence): (Producer, i32),
        values: &[&str],
    ) -> Vec<u8> {
        let record = |(number, value): (u8, &&str)| {
            let header = encode![[2], short(b"trace"), short(format!("#{value}").as_bytes())];
            short(&encode![
                [0, 2 * number, 2 * number, 1],
                short(value.as_bytes()),
                header
            ])
        };
        let mut records: Vec<u8> = (0..).zip(values).flat_map(record).collect();
        if attributes & GZIP != 0 {
            let mut to = flate2::write::GzEncoder::new(vec![], flate2::Compression::fast());
            to.write_all(&records).unwrap();
            records = to.finish().unwrap();
        }
        let first_ms = self.time_ms;
        self.time_ms += i64::try_from(values.len()).unwrap();
        let times = encode![first_ms.to_be_bytes(), (self.time_ms - 1).to_be_bytes()];
        encode![
            attributes.to_be_bytes(),
            int(values.len() - 1),
            times,
            producer,
            int(sequence),
            int(values.len()),
            records
        ]
    }

    pub(super) async fn send(&self, topic: &str, partition: i32, batch: &[u8]) {
        let checked = encode![int(0), [2], crc32c::crc32c(batch).to_be_bytes(), batch];
        let id = if i16::from(batch[1]) & TRANSACTIONAL == 0 {
            vec![0xff; 2]
        } else {
            text("job")
        };
        let batch = sized(&encode![[0; 8], sized(&checked)]);
        let answer = self
            .call(
                0,
                3,
                encode![id, [0xff; 2], int(9_000), only(topic, partition), batch],
            )
            .await;
        assert_eq!(answer.slice(only(topic, partition).len()..).get_i16(), 0);
    }

    pub(super) async fn produce(&mut self, topic: &str, partition: i32, values: &[&str]) {
        let batch = self.batch(GZIP, (NO_PRODUCER, -1), values);
        self.send(topic, partition, &batch).await;
    }

    /// Starts a producer, and a transaction in partition 0.
    pub(super) async fn begin(&self, topic: &str) -> Producer {
        let answer = self.call(22, 0, encode![text("job"), int(600_000)]).await;
        let producer: Producer = answer[6..].try_into().unwrap();
        self.call(24, 0, encode![text("job"), producer, only(topic, 0)])
            .await;
        producer
    }

    pub(super) async fn end(&self, producer: Producer, commits: bool) {
        self.call(26, 0, encode![text("job"), producer, [commits.into()]])
            .await;
    }

    pub(super) async fn delete_records(&self, topic: &str, below: i64) {
        let body = encode![only(topic, 0), below.to_be_bytes(), int(9_000)];
        self.call(21, 0, body).await;
    }

    pub(super) async fn commit(&self, group: &str, topic: &str, offset: i64) {
        self.call(
            8,
            2,
            encode![
                text(group),
                int(-1),
                text(""),
                [0xff; 8],
                only(topic, 0),
                offset.to_be_bytes(),
                text("")
            ],
        )
        .await;
    }

    /// Joins a classic group alone, and takes partition 0.
    pub(super) async fn join_classic(&self, group: &str, topic: &str) {
        let protocol = encode![
            text("range"),
            sized(&encode![[0, 0], int(1), text(topic), int(0)])
        ];
        let answer = self
            .call(
                11,
                0,
                encode![
                    text(group),
                    int(60_000),
                    text(""),
                    text("consumer"),
                    int(1),
                    protocol
                ],
            )
            .await;
        let leader = &answer[13..15 + usize::from(answer[14])];
        let assignment = sized(&encode![[0, 0], only(topic, 0), int(0)]);
        self.call(
            14,
            0,
            encode![
                text(group),
                answer[2..6],
                leader,
                int(1),
                leader,
                assignment
            ],
        )
        .await;
    }

    pub(super) async fn join_consumers(&self, group: &str, topic: &str) {
        self.call(
            68,
            0,
            encode![
                [0],
                compact(group),
                compact("m"),
                int(0),
                [0, 0],
                int(9_000),
                [2],
                compact(topic),
                [0, 1, 0]
            ],
        )
        .await;
    }

    pub(super) async fn join_share(&self, group: &str, topic: &str) {
        self.call(
            76,
            1,
            encode![
                [0],
                compact(group),
                compact("m"),
                int(0),
                [0, 2],
                compact(topic),
                [0]
            ],
        )
        .await;
    }
}
