/*-------------------------------------------------------------------------
 *
 * shell.c
 *	  Write the commands that status and why advise, for a user to paste into a shell.
 *
 *-------------------------------------------------------------------------
 */
#include "client/base/base.h"

const char *
rs_shell_quote(rs_arena *arena, const char *text)
{
	static const char safe[] =
		"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789_-.:/@";
	char *quoted = rs_alloc(arena, 4 * strlen(text) + 1);
	char *end = quoted;

	if (quoted == NULL)
		return "";
	if (text[0] != '\0' && text[strspn(text, safe)] == '\0')
		return text;
	for (; *text != '\0'; text++)
	{
		if (*text == '\'')
			end = stpcpy(end, "'\\'");
		*end++ = *text;
	}
	quoted = rs_print(arena, "'%s'", quoted);
	return quoted != NULL ? quoted : "";
}

const char *
rs_shell_command(rs_arena *arena, const char *verb, const char *url, const char *name,
				 const char *second)
{
	bool has_dash = name[0] == '-' || (second != NULL && second[0] == '-');
	const char *line =
		rs_print(arena, "ruststream %s %s %s%s%s%s", verb, rs_shell_quote(arena, url),
				 has_dash ? "-- " : "", rs_shell_quote(arena, name), second != NULL ? " " : "",
				 second != NULL ? rs_shell_quote(arena, second) : "");

	return line != NULL ? line : "";
}
