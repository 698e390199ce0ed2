//! The dishonest client's end of a stream: its head, framing and encryption.

use quorate_core::{
    Label, StreamId,
    wire::{self, FrameReader, Key, SALT_BYTES, Salt, StreamCipher},
};

use super::Frame;

const SALT: Salt = [0; SALT_BYTES];

#[derive(Debug)]
pub(super) struct Connection {
    id: StreamId,
    key: Option<Key>,
    reader: FrameReader,
    cipher: Option<StreamCipher>,
    /// Bytes that wait to be written.
    pub(super) output: Vec<u8>,
    /// Whether the client has sent its first messages.
    pub(super) has_spoken: bool,
}

impl Connection {
    pub(super) fn new(id: StreamId, label: &Label, key: Option<Key>) -> Self {
        let output = match &key {
            Some(key) => wire::encrypted_stream_head(label, key.id(), &SALT),
            None => wire::stream_head(label),
        };
        Self { id, key, reader: FrameReader::default(), cipher: None, output, has_spoken: false }
    }

    /// Whether messages can be sent. With encryption, that needs the head of the other side.
    pub(super) const fn is_ready(&self) -> bool {
        self.key.is_none() || self.cipher.is_some()
    }

    /// Takes received bytes, and returns the messages that they complete.
    pub(super) fn read(&mut self, bytes: &[u8]) -> Vec<Frame> {
        self.reader.push(bytes);
        if !matches!(self.reader.label(), Ok(Some(_))) {
            return Vec::new();
        }
        if self.cipher.is_none()
            && let Some(key) = &self.key
            && let Some((_, theirs)) = self.reader.key()
        {
            let (outgoing, incoming) = if self.id.is_accepted() {
                let (incoming, outgoing) = StreamCipher::pair(key, &theirs, &SALT);
                (outgoing, incoming)
            } else {
                StreamCipher::pair(key, &SALT, &theirs)
            };
            self.cipher = Some(outgoing);
            self.reader.decrypt_with(incoming);
        }
        std::iter::from_fn(|| {
            let message = self.reader.next_message().ok()??;
            Some((self.reader.take_seal(), message))
        })
        .collect()
    }

    pub(super) fn say(&mut self, frames: &[Frame]) {
        self.has_spoken = true;
        for (seal, message) in frames {
            if let Some(seal) = seal {
                seal.append_frame(self.cipher.as_mut(), &mut self.output);
            }
            match &mut self.cipher {
                Some(cipher) => wire::append_encrypted_frame(message, cipher, &mut self.output),
                None => wire::append_frame(message, &mut self.output),
            }
        }
    }
}
