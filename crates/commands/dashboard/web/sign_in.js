// The token that requests carry, and the form that asks for one.

/** A browser refuses to send a header with other characters, such as curly quotes. */
const TOKEN_CHARACTERS = /^[!-~]+$/;

const signIn = {
  token: saved ? null : (sessionStorage.getItem('token')?.match(TOKEN_CHARACTERS)?.[0] ?? null),
  /**
   * The form is open while this is set, and shows it.
   * @type {string | null}
   */
  reason: null,
};

/** @returns {Record<string, string>} */
const authorization = () => (signIn.token ? { authorization: `Bearer ${signIn.token}` } : {});

/** @param {unknown} error */
const isRefusal = (error) => error instanceof RequestError && (error.status === 401 || error.status === 403);

/** @param {string} reason */
function askForToken(reason) {
  signIn.reason = reason;
  showSignIn();
  byId('token').querySelector('input').focus();
}

function showSignIn() {
  const isNeeded = isRefusal(connection.error);
  const form = byId('token');
  form.hidden = !isNeeded && signIn.reason === null;
  updateChildren(form.querySelector('.error'), signIn.reason);
  byId('keep-token').hidden = isNeeded;
  byId('account').hidden = !signIn.token;
}

/** @param {SubmitEvent} event */
function submitToken(event) {
  event.preventDefault();
  const input = byId('token').querySelector('input');
  const typed = input.value.trim();
  if (!TOKEN_CHARACTERS.test(typed)) return askForToken('A token has no spaces, curly quotes or other special characters. Paste only the token.');

  Object.assign(signIn, { token: typed, reason: null });
  sessionStorage.setItem('token', typed);
  input.value = '';
  poll();
}

function listenToSignIn() {
  byId('token').onsubmit = submitToken;
  byId('change-token').onclick = () => askForToken('');
  byId('keep-token').onclick = () => {
    signIn.reason = null;
    showSignIn();
  };
  byId('sign-out').onclick = () => {
    sessionStorage.removeItem('token');
    // Nothing that was read with the token may stay on the screen.
    location.reload();
  };
}
