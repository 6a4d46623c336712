//! Checks chosen passwords (decision 129).
//!
//! A password needs a slow hash once. Its result is remembered, and each login looks for it among
//! the user's present hashes. So nothing here must be invalidated when a user changes.
//!
//! A quick answer would tell a guesser that a password is right, without a wait for the wrong ones.
//! So only an address that has already used a password skips the queue of that address.

use crate::Users;
use aws_lc_rs::digest::{Context, SHA256};
use aws_lc_rs::pbkdf2::{PBKDF2_HMAC_SHA256, derive};
use flotilla_api::Token;
use flotilla_commands::acl::{DEFAULT_USER, PasswordDigest};
use flotilla_host::priority::lower_priority;
use flotilla_host::random::random_bytes;
use flotilla_protocol::access::TokenHash;
use flotilla_protocol::user::{Passwords, Salt};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::num::NonZeroU32;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::{Mutex as Queue, OwnedMutexGuard, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// The advice of OWASP for this hash.
pub const ITERATIONS: u32 = 600_000;
/// An address may try this many wrong passwords at once, and then one in each interval.
const GUESSES_AT_ONCE: u32 = 10;
const GUESS_INTERVAL: Duration = Duration::from_secs(1);
/// A repeated wrong password is not a new guess, but its client must not spin.
const REPEAT_DELAY: Duration = Duration::from_millis(500);
/// For a turn. The hash itself has no limit, so that a busy machine still lets its clients in.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// A full table is emptied. Each entry has 64 bytes.
const REMEMBERED_MAX: usize = 8192;
/// Idle addresses are dropped above this number.
const ADDRESSES_KEPT: usize = 256;

/// All listeners of a node share one.
#[derive(Default)]
pub struct PasswordChecker {
    remembered: Mutex<Remembered>,
    /// For each address, the time by which its wrong guesses are paid for.
    guesses: Mutex<BTreeMap<IpAddr, Arc<Queue<Instant>>>>,
    /// One hash runs at a time.
    hashing: Arc<Queue<()>>,
}

/// Slow hashes by [`PasswordLogin::fingerprint`]. Wrong guesses must not displace the right ones.
#[derive(Default)]
struct Remembered {
    right: BTreeMap<[u8; 32], TokenHash>,
    wrong: BTreeMap<[u8; 32], TokenHash>,
}

/// An attempt to log in with a password.
#[derive(Clone)]
pub struct PasswordLogin {
    passwords: Passwords,
    digest: PasswordDigest,
    address: IpAddr,
}

#[derive(Debug, thiserror::Error)]
pub enum CheckError {
    #[error("too many wrong passwords are waiting to be checked: try again shortly")]
    Busy,
    #[error("cannot check the password: {0}")]
    Thread(#[from] io::Error),
}

/// # Errors
/// If there are no random numbers.
pub fn new_salt() -> io::Result<Salt> {
    Ok(Salt { bytes: random_bytes()?, iterations: ITERATIONS })
}

impl PasswordLogin {
    /// `None` if the secret can only be a token. Without a name, the user is `default`.
    pub fn new(
        name: Option<&[u8]>,
        secret: &[u8],
        address: IpAddr,
        users: &dyn Users,
    ) -> Option<PasswordLogin> {
        let users = users.users();
        let name = name.map_or(DEFAULT_USER.into(), String::from_utf8_lossy);
        let passwords = match users.get(&*name).and_then(|user| user.passwords.clone()) {
            Some(passwords) => passwords,
            None if str::from_utf8(secret).is_ok_and(|text| Token::parse(text).is_ok()) => {
                return None;
            }
            None if users.values().all(|user| user.passwords.is_none()) => return None,
            // Guessing names is as slow as guessing passwords.
            None => Passwords {
                salt: Salt { bytes: [0; 16], iterations: ITERATIONS },
                hashes: Vec::new(),
            },
        };
        // One machine often has a whole network of IPv6 addresses.
        let address = match address.to_canonical() {
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
            address @ IpAddr::V4(_) => address,
        };
        Some(PasswordLogin { passwords, digest: PasswordDigest::of(secret), address })
    }

    /// It is salted, so the time of a lookup says nothing about a password.
    fn fingerprint(&self, address: Option<IpAddr>) -> [u8; 32] {
        let mut hash = Context::new(&SHA256);
        hash.update(&self.passwords.salt.bytes);
        hash.update(&self.digest.0);
        match address {
            Some(IpAddr::V4(address)) => hash.update(&address.octets()),
            Some(IpAddr::V6(address)) => hash.update(&address.octets()),
            None => {}
        }
        hash.finish().as_ref().try_into().expect("SHA-256 has 32 bytes")
    }

    fn is_right(&self, hash: TokenHash) -> bool {
        self.passwords.hashes.contains(&hash)
    }
}

impl PasswordChecker {
    /// The token that stands for the password, if [`PasswordChecker::check`] has found it right.
    pub fn token_of(&self, login: &PasswordLogin) -> Option<TokenHash> {
        self.recall(login, Some(login.address)).filter(|hash| login.is_right(*hash))
    }

    /// Finds out whether the password is right.
    ///
    /// # Errors
    /// If too many other checks come first.
    pub async fn check(&self, login: &PasswordLogin) -> Result<(), CheckError> {
        match self.recall(login, Some(login.address)) {
            Some(hash) if login.is_right(hash) => {}
            Some(_) => sleep(REPEAT_DELAY).await,
            None => self.check_new(login).await?,
        }
        Ok(())
    }

    /// For a new password.
    ///
    /// # Errors
    /// If no thread can be started.
    pub async fn hash(&self, digest: PasswordDigest, salt: Salt) -> io::Result<TokenHash> {
        let turn = Arc::clone(&self.hashing).lock_owned().await;
        Ok(hash_in_background(digest, salt, turn).await?.0)
    }

    async fn check_new(&self, login: &PasswordLogin) -> Result<(), CheckError> {
        let mut paid_until = wait_for_turn(self.queue_of(login.address)).await?;
        // The other connections of a pool have waited for the first one.
        if self.recall(login, Some(login.address)).is_some() {
            return Ok(());
        }
        let before = *paid_until;
        let credit = GUESS_INTERVAL * (GUESSES_AT_ONCE - 1);
        if before > Instant::now() + credit {
            sleep_until(before - credit).await;
        }
        // In advance, because a guesser need not wait for the answer.
        *paid_until = before.max(Instant::now()) + GUESS_INTERVAL;
        let hash = self.find_hash(login).await?;
        self.remember(login, Some(login.address), hash);
        if login.is_right(hash) {
            *paid_until = before;
        }
        Ok(())
    }

    async fn find_hash(&self, login: &PasswordLogin) -> Result<TokenHash, CheckError> {
        if let Some(hash) = self.recall(login, None) {
            return Ok(hash);
        }
        let turn = wait_for_turn(Arc::clone(&self.hashing)).await?;
        // After a start, many addresses bring the same password at once.
        if let Some(hash) = self.recall(login, None) {
            return Ok(hash);
        }
        let (hash, _turn) = hash_in_background(login.digest, login.passwords.salt, turn).await?;
        self.remember(login, None, hash);
        Ok(hash)
    }

    fn queue_of(&self, address: IpAddr) -> Arc<Queue<Instant>> {
        let now = Instant::now();
        let mut guesses = lock(&self.guesses);
        if guesses.len() >= ADDRESSES_KEPT && !guesses.contains_key(&address) {
            guesses.retain(|_, queue| Arc::get_mut(queue).is_none_or(|idle| *idle.get_mut() > now));
        }
        Arc::clone(guesses.entry(address).or_insert_with(|| Arc::new(Queue::new(now))))
    }

    fn recall(&self, login: &PasswordLogin, address: Option<IpAddr>) -> Option<TokenHash> {
        let fingerprint = login.fingerprint(address);
        let Remembered { right, wrong } = &*lock(&self.remembered);
        right.get(&fingerprint).or_else(|| wrong.get(&fingerprint)).copied()
    }

    fn remember(&self, login: &PasswordLogin, address: Option<IpAddr>, hash: TokenHash) {
        let fingerprint = login.fingerprint(address);
        let Remembered { right, wrong } = &mut *lock(&self.remembered);
        let table = if login.is_right(hash) { right } else { wrong };
        if table.len() >= REMEMBERED_MAX {
            table.clear();
        }
        table.insert(fingerprint, hash);
    }
}

async fn wait_for_turn<T>(queue: Arc<Queue<T>>) -> Result<OwnedMutexGuard<T>, CheckError> {
    timeout(WAIT_MAX, queue.lock_owned()).await.or(Err(CheckError::Busy))
}

/// The thread keeps the turn, so it ends before the next one begins, even if its caller has left.
async fn hash_in_background(
    digest: PasswordDigest,
    salt: Salt,
    turn: OwnedMutexGuard<()>,
) -> io::Result<(TokenHash, OwnedMutexGuard<()>)> {
    let (sender, receiver) = oneshot::channel();
    std::thread::Builder::new().name("password".to_owned()).spawn(move || {
        lower_priority();
        let iterations = NonZeroU32::new(salt.iterations).unwrap_or(NonZeroU32::MIN);
        let mut hash = TokenHash([0; 32]);
        derive(PBKDF2_HMAC_SHA256, iterations, &salt.bytes, &digest.0, &mut hash.0);
        drop(sender.send((hash, turn)));
    })?;
    receiver.await.map_err(io::Error::other)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no thread panics with this lock")
}

#[cfg(test)]
mod tests {
    use super::*;

    const SALT: Salt = Salt { bytes: [1; 16], iterations: 2 };

    #[tokio::test]
    async fn stored_hash_never_changes() {
        let hash = PasswordChecker::default().hash(PasswordDigest::of(b"secret"), SALT).await;
        assert_eq!(hash.unwrap().0[..8], [63, 6, 179, 242, 204, 112, 134, 252]);
    }

    #[tokio::test(start_paused = true)]
    async fn guesses_delay_only_new_passwords_from_their_address() {
        let checker = PasswordChecker::default();
        let right = TokenHash([1; 32]);
        let time_of = async |password: &str, host: u8| {
            let login = PasswordLogin {
                passwords: Passwords { salt: SALT, hashes: vec![right] },
                digest: PasswordDigest::of(password.as_bytes()),
                address: [10, 0, 0, host].into(),
            };
            // The paused clock would not wait for a thread.
            let is_right = password == "right";
            checker.remember(&login, None, if is_right { right } else { TokenHash([2; 32]) });
            let began = Instant::now();
            checker.check(&login).await.unwrap();
            assert_eq!(checker.token_of(&login), is_right.then_some(right));
            began.elapsed()
        };
        assert_eq!(time_of("right", 1).await, Duration::ZERO);
        for host in [1, 2] {
            for guess in 0..GUESSES_AT_ONCE {
                assert_eq!(time_of(&guess.to_string(), host).await, Duration::ZERO);
            }
            assert_eq!(time_of("another", host).await, GUESS_INTERVAL);
            let expected = if host == 1 { Duration::ZERO } else { GUESS_INTERVAL };
            assert_eq!(time_of("right", host).await, expected);
        }
        assert_eq!(time_of("right", 3).await, Duration::ZERO);
        assert_eq!(time_of("another", 1).await, REPEAT_DELAY);
    }
}
