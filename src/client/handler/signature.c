/*-------------------------------------------------------------------------
 *
 * signature.c
 *	  Sign a request as the Standard Webhooks specification says.
 *
 * The libraries of that specification decode each secret as base64.  So we refuse any other secret,
 * because receivers would reject its signatures.  No message contains a part of a secret.
 *
 * While a secret is being rotated, the variable has both the old and the new one.  A request then
 * has two signatures, and a receiver accepts it if one of them matches.
 *
 *-------------------------------------------------------------------------
 */
#include "client/handler/handler.h"

#include <openssl/hmac.h>

#define VARIABLE "RUSTSTREAM_HTTP_SECRET"
#define PREFIX "whsec_"
#define BASE64_DIGITS "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/"
#define MAX_KEYS 2

typedef struct signing_key
{
	unsigned char *bytes;
	int length;
} signing_key;

static bool
refuse(rs_error *error, const char *reason)
{
	return rs_error_set(error, RUSTSTREAM_REFUSED, "",
						"Create a secret with: export " VARIABLE "=" PREFIX
						"$(openssl rand -base64 32). The receiver needs it too. To rotate it, give "
						"two secrets with a space between them.",
						"requests cannot be signed, because " VARIABLE " %s", reason);
}

/* Decode one secret.  Check its syntax first, because OpenSSL accepts padding in any place. */
static bool
decode_key(rs_arena *arena, const char *secret, signing_key *key, rs_error *error)
{
	size_t digits;
	size_t padding;

	if (strncmp(secret, PREFIX, strlen(PREFIX)) != 0)
		return refuse(error, "has a secret that does not begin with " PREFIX);
	secret += strlen(PREFIX);
	digits = strspn(secret, BASE64_DIGITS);
	padding = strspn(secret + digits, "=");
	if (digits == 0 || padding > 2 || (digits + padding) % 4 != 0 ||
		secret[digits + padding] != '\0')
		return refuse(error, "has a secret that is not base64 after " PREFIX);
	key->bytes = rs_alloc(arena, digits + padding);
	if (key->bytes == NULL)
		return rs_out_of_memory(error);
	key->length =
		EVP_DecodeBlock(key->bytes, (const unsigned char *) secret, (int) (digits + padding)) -
		(int) padding;
	return true;
}

/* Decode the secrets of the environment into keys, and count them. */
static bool
read_keys(rs_arena *arena, signing_key keys[MAX_KEYS], int *count, rs_error *error)
{
	char *rest = rs_copy(arena, getenv(VARIABLE));

	*count = 0;
	if (arena->is_exhausted)
		return rs_out_of_memory(error);
	while (rest != NULL)
	{
		char *secret;

		/* Trim each secret, because each may come from a file with a byte order mark. */
		if (!rs_copy_trimmed(arena, strsep(&rest, RS_SPACES), VARIABLE, &secret, error))
			return false;
		if (secret[0] == '\0')
			continue;
		if (*count == MAX_KEYS)
			return refuse(error, "has more than two secrets");
		if (!decode_key(arena, secret, &keys[(*count)++], error))
			return false;
	}
	return *count > 0 || refuse(error, "is missing or empty");
}

/* Check that the environment has one or two valid secrets. */
bool
rs_check_secrets(rs_error *error)
{
	rs_arena arena = {0};
	signing_key keys[MAX_KEYS];
	int count;
	bool is_valid = read_keys(&arena, keys, &count, error);

	rs_arena_free(&arena);
	return is_valid;
}

/*
 * Return the signatures of "id.time.body" for the header Webhook-Signature.  The worker has checked
 * the secrets, so NULL means that memory is exhausted.
 */
const char *
rs_sign(rs_arena *arena, const char *id, const char *now, const char *body, size_t length)
{
	signing_key keys[MAX_KEYS] = {0};
	const char *header = "";
	rs_error ignored;
	int count;
	char *text;
	size_t start;

	if (id == NULL || now == NULL || !read_keys(arena, keys, &count, &ignored))
		return NULL;
	text = rs_alloc(arena, strlen(id) + strlen(now) + length + sizeof(".."));
	if (text == NULL)
		return NULL;
	start = (size_t) sprintf(text, "%s.%s.", id, now);
	memcpy(text + start, body, length);
	for (int i = 0; i < count && header != NULL; i++)
	{
		unsigned char digest[32];
		unsigned char encoded[45];

		if (HMAC(EVP_sha256(), keys[i].bytes, keys[i].length, (unsigned char *) text,
				 start + length, digest, NULL) == NULL)
			return NULL;
		(void) EVP_EncodeBlock(encoded, digest, sizeof(digest));
		header = rs_print(arena, "%s%sv1,%s", header, i > 0 ? " " : "", (char *) encoded);
	}
	return header;
}
