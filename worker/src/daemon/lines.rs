//! JSON lines between the daemon and a trainer.

use m2t_common::protocol::trainer::{FromTrainer, MAX_LINE, ToTrainer};
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWrite, AsyncWriteExt};

#[derive(Debug, thiserror::Error)]
pub(super) enum LineError {
    #[error("cannot read from its socket")]
    Read(#[from] std::io::Error),
    #[error("it sent a line of more than {MAX_LINE} bytes")]
    TooLong,
    #[error("its last line is incomplete")]
    Truncated,
    #[error("it sent a line that is not a valid event")]
    Malformed(#[from] serde_json::Error),
}

/// Reads the next message; `None` at the end of the stream.
pub(super) async fn read_message(
    reader: &mut (impl AsyncBufRead + Unpin),
) -> Result<Option<FromTrainer>, LineError> {
    let mut line = Vec::new();
    let n_read = reader.take(MAX_LINE as u64).read_until(b'\n', &mut line).await?;
    match line.last() {
        None => Ok(None),
        Some(b'\n') => Ok(Some(serde_json::from_slice(&line)?)),
        Some(_) if n_read == MAX_LINE => Err(LineError::TooLong),
        Some(_) => Err(LineError::Truncated),
    }
}

pub(super) async fn write_line(
    writer: &mut (impl AsyncWrite + Unpin),
    line: &ToTrainer,
) -> std::io::Result<()> {
    let mut bytes = serde_json::to_vec(line)?;
    bytes.push(b'\n');
    writer.write_all(&bytes).await
}

#[cfg(test)]
mod tests {
    use m2t_common::protocol::report::DeviceEvent;
    use m2t_common::{Generation, Step};

    use super::*;

    #[tokio::test]
    async fn news_are_read_line_by_line_and_nonsense_is_named() {
        let mut good: &[u8] =
            b"{\"generation\":2,\"news\":\"ready\",\"step\":3}\n{\"generation\":0,\"news\":\"warm\"}\n";
        for (generation, news) in [
            (2, DeviceEvent::Ready { step: Step(3) }),
            (0, DeviceEvent::Standby),
        ] {
            let generation = Generation(generation);
            assert_eq!(
                read_message(&mut good).await.unwrap(),
                Some(FromTrainer {
                    generation,
                    event: news
                })
            );
        }
        assert_eq!(read_message(&mut good).await.unwrap(), None);
        let mut torn: &[u8] = b"{\"news\":\"ready\"";
        assert!(matches!(read_message(&mut torn).await, Err(LineError::Truncated)));
        let mut strange: &[u8] = b"hello\n";
        assert!(matches!(
            read_message(&mut strange).await,
            Err(LineError::Malformed(_))
        ));
        let long = vec![b'x'; MAX_LINE + 10];
        assert!(matches!(
            read_message(&mut long.as_slice()).await,
            Err(LineError::TooLong)
        ));
    }

    #[tokio::test]
    async fn a_line_is_one_line() {
        let mut written = Vec::new();
        let generation = Generation(3);
        write_line(&mut written, &ToTrainer::Quiesce { generation })
            .await
            .unwrap();
        assert_eq!(written, b"{\"do\":\"hold\",\"generation\":3}\n");
    }
}
