/*-------------------------------------------------------------------------
 *
 * assets.c
 *	  The files of the page, which are built into the program.
 *
 *-------------------------------------------------------------------------
 */
#include "cli/serve/serve.h"

#include "cli/serve/page.css.h"
#include "cli/serve/page.html.h"
#include "cli/serve/page.svg.h"

static const asset assets[] = {
	{"/", "text/html; charset=utf-8", rs_page_html, sizeof(rs_page_html) - 1},
	{"/page.css", "text/css; charset=utf-8", rs_page_css, sizeof(rs_page_css) - 1},
	{"/page.svg", "image/svg+xml", rs_page_svg, sizeof(rs_page_svg) - 1},
/* The Makefile writes an entry for each module in the directory "page". */
#include "cli/serve/page_modules.h"
};

const asset *
find_asset(const char *path)
{
	for (size_t i = 0; i < sizeof(assets) / sizeof(assets[0]); i++)
	{
		if (strcmp(path, assets[i].path) == 0)
			return &assets[i];
	}
	return NULL;
}
