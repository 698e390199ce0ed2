//! MD5 (RFC 1321), only to recognize the IDs that Nomad gives its checks. It protects nothing.

/// The rotations of each of the four rounds.
const SHIFTS: [[u32; 4]; 4] = [[7, 12, 17, 22], [5, 9, 14, 20], [4, 11, 16, 23], [6, 10, 15, 21]];

/// The digest as 32 hexadecimal digits.
pub(super) fn hex(input: &[u8]) -> String {
    let mut padded = [input, &[0x80][..]].concat();
    padded.resize((padded.len() + 8).next_multiple_of(64) - 8, 0);
    padded.extend((input.len() as u64 * 8).to_le_bytes());
    let mut state: [u32; 4] = [0x6745_2301, 0xefcd_ab89, 0x98ba_dcfe, 0x1032_5476];
    for block in padded.as_chunks::<64>().0 {
        let words = block.as_chunks::<4>().0;
        let mut work = state;
        for step in 0..64_u8 {
            let [a, b, c, d] = work;
            let at = usize::from(step);
            let (mixed, word) = match at / 16 {
                0 => ((b & c) | (!b & d), at),
                1 => ((b & d) | (c & !d), 5 * at + 1),
                2 => (b ^ c ^ d, 3 * at + 5),
                _ => (c ^ (b | !d), 7 * at),
            };
            let sine = (f64::from(step + 1).sin().abs() * 4_294_967_296.0) as u32;
            let terms = [mixed, sine, u32::from_le_bytes(words[word % 16])];
            let sum = terms.into_iter().fold(a, u32::wrapping_add);
            work = [d, b.wrapping_add(sum.rotate_left(SHIFTS[at / 16][at % 4])), b, c];
        }
        state = std::array::from_fn(|at| state[at].wrapping_add(work[at]));
    }
    state.map(|word| format!("{:08x}", word.swap_bytes())).concat()
}

#[cfg(test)]
mod tests {
    #[test]
    fn digests_are_those_of_the_rfc() {
        assert_eq!(super::hex(b""), "d41d8cd98f00b204e9800998ecf8427e");
        assert_eq!(super::hex(b"abc"), "900150983cd24fb0d6963f7d28e17f72");
        assert_eq!(super::hex(&b"1234567890".repeat(8)), "57edf4a22be3c955ac49da2e2107b67a");
    }
}
